"""The webhook example with real processes: ``scripts/e2e webhooks``."""
