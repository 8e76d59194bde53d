"""Checkers in the style of Jepsen: pure functions that take a history, and yield a message for each violation."""
