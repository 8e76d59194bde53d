"""The demo job: which identifiers does the Python standard library use most?

    /demo/files      one task per source file        ->  mappers count a file's identifiers
    /demo/partials   one task per partial result     ->  reducers merge several into one
    /demo/files/err  the dead-letter queue: unreadable files

Every step is one atomic ``modify``: a mapper deletes the file's task and inserts its partial result, and a reducer
deletes what it merged and inserts the sum. So each file is counted exactly once, even if processes crash: another
worker claims a killed worker's task when its lease expires.

Read ``counting`` first (no queue in it), then ``mapper`` and ``reducer`` (what you would write
yourself), then ``job`` (which monitors them). ``workers`` manages the processes, and ``__main__`` is
the command line.
"""
