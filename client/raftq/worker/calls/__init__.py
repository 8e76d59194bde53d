"""Call the user's function, in a thread or in the event loop, and stop it and whatever it has started."""
