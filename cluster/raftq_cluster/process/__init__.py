"""The ``raftqd`` process: command line, startup, signals and systemd."""
