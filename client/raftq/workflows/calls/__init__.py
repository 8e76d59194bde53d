"""The arguments and results of a workflow's calls: how the journal stores them, and how a replay compares them."""
