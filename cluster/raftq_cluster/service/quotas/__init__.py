"""Keep one tenant or queue name prefix from using up shared resources: connections, memory, CPU time and storage."""
