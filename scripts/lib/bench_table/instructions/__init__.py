"""``scripts/bench instructions``: counts the instructions of one operation in nodes and clients, with callgrind.

``lockstep`` runs processes so that the counts repeat, ``rows`` has the scenes, and ``__main__`` is the command line.
The programs that the scenes run are ``workloads.py`` and ``floor.py`` in ``scripts/bench.d``.
"""
