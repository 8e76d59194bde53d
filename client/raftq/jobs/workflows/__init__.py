"""Durable workflows: checkpointed steps, timers, child jobs and signals."""
