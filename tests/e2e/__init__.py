"""The suites of ``scripts/e2e`` that have programs of their own."""
