"""The same applications on raftq and on the backends that it replaces."""
