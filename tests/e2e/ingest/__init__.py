"""The ingestion example with real processes: ``scripts/e2e ingest``."""
