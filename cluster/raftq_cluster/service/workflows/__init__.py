"""The verbs for workflows, built from reads and ``modify``. ``rules``, ``status`` and ``timelines`` are pure."""
