"""Keep one tenant or prefix from using up what all share: connections, memory, CPU time and storage."""
