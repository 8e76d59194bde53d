"""The suite ``scripts/e2e embeddings``."""
