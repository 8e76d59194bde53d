"""The format of a workflow's journal, and what workers and nodes derive from it. Pure."""
