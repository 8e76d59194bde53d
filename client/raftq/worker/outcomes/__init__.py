"""Turn a handler's result or error into a modification, and commit it."""
