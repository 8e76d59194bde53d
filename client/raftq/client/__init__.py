"""The synchronous and asynchronous clients, bulk operations and backups."""
