"""Store schedules and enqueue their runs. A schedule is a task in ``APP/raftq-schedules`` that is ready when it is due.

``stored`` has the task's value and its times, and ``runs`` decides what a due time does. ``scheduler`` applies that in
the background, and ``verbs`` serves clients.
"""
