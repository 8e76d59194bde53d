"""Serialization of job arguments and results."""
