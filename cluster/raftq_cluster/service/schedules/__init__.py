"""Store schedules, and enqueue their runs.

Each schedule is stored as a task in the queue ``APP/raftq-schedules``. That task becomes ready when a run is due.

``stored`` defines the task's value and computes run times. ``runs`` decides what to do when a schedule is due, and
``scheduler`` does it in the background. ``apis/schedules`` handles the requests of clients.
"""
