"""Crash tests: kill, pause and restart nodes or workers under load, and check that no work is lost."""
