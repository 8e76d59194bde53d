"""Import a backlog from another queue system: one reader for each system, and ``importer``, which writes to raftq."""
