"""The job history: records of ended tasks, written from the log into SQLite or PostgreSQL. See ``DESIGN.md``."""
