"""Periodic jobs: schedules, the scheduler, and what a deploy stores in the cluster."""
