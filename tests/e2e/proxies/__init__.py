"""The suite behind ``scripts/e2e proxies``."""
