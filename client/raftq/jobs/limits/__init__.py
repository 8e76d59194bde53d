"""Limits that several job functions share. The nodes enforce them, and workers detect the outages behind them."""
