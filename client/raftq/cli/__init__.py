"""The ``raftq`` command, with one module for each subcommand (``subcommands/``). ``docs/cli.md`` describes it.

Uses the client library and does not import the node. Slow modules are imported only when they are needed.
"""
