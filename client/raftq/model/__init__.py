"""The data model: tasks, docs and their values."""
