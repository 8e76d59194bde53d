"""The state of the store as a whole: its size, its prefixes, and operations that take several log entries."""
