"""Data structures that know no tasks."""
