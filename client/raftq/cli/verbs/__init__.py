"""One module for each subcommand, with a function ``command``. ``raftq.cli.commands`` has the table of them.

The library is imported inside the functions, so that ``--help`` and completion stay fast.
"""
