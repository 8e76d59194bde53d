"""The program behind ``scripts/e2e event-streams``."""
