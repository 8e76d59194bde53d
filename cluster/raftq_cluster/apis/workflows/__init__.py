"""Handle API requests about workflows. The modules ``rules``, ``status`` and ``timelines`` do no I/O."""
