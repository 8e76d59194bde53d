"""The entry point of the ``raftqd`` command, and ``python -m raftq_cluster``."""

import os
import sys

_INTERRUPTED = 130
# Multi-process web applications set these variables, and a node may inherit them from a shared environment file.
# prometheus_client would then write the node's metrics into the application's files, or fail.
_MULTIPROCESS_VARIABLES = ("PROMETHEUS_MULTIPROC_DIR", "prometheus_multiproc_dir")


def main() -> None:
    """Run the ``raftqd`` command. Ctrl-C exits without a traceback, even while modules are still being imported."""
    # If a standard stream is closed, the next opened file gets its descriptor, and messages would go into that file.
    for stream in ("stdin", "stdout", "stderr"):
        if getattr(sys, stream) is None:
            setattr(sys, stream, open(os.devnull, "r+"))  # noqa: PTH123, SIM115 - stays open
    for name in _MULTIPROCESS_VARIABLES:
        os.environ.pop(name, None)
    try:
        from raftq_cluster.platforms import IS_POSIX  # noqa: PLC0415 - as below

        if not IS_POSIX:
            sys.exit("raftqd does not run on Windows: use WSL or a container")
        from raftq_cluster.process.cli import raftqd  # noqa: PLC0415 - takes half a second

        raftqd()
    except KeyboardInterrupt:
        sys.exit(_INTERRUPTED)


if __name__ == "__main__":
    main()
