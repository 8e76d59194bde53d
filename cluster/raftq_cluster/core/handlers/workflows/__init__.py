"""Journals, signals, children and output."""
