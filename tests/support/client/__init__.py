"""Test doubles and runners for the client, the worker and the ``raftq`` command."""
