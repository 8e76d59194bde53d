"""The program behind ``scripts/e2e compose``."""
