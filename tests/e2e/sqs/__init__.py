"""Programs that run unmodified SQS clients against nodes, for ``scripts/e2e``."""
