"""A worker with the libraries that applications put around their jobs: ``scripts/e2e libraries``."""
