"""One module for each subcommand, with a function ``command``. ``raftq.cli.commands`` lists them.

The library is imported inside the functions, so that ``--help`` and completion stay fast.
"""
