"""Answer queries, which change nothing."""
