"""Limits, rates, pauses and batches."""
