"""A worker's claim of a workflow: run it, write its journal, and release or end its task."""
