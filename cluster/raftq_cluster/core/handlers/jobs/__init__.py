"""Keys, dependencies, completions, expiry and dead letters."""
