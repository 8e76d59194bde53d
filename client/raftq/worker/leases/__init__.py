"""Claim tasks, and keep their leases alive."""
