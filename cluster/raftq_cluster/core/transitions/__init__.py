"""State transitions that several handlers share. They check nothing: a handler calls them once its checks have passed.

Begin with ``lifecycle``, which inserts, leases and deletes a task. It builds on the elementary updates in
``placement``, ``contents``, ``queue_lifecycle`` and ``queue_controls``. Every other module serves one feature, and
``lifecycle`` calls it only for tasks that use the feature.
"""
