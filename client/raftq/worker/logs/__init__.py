"""Write the worker's log, and attribute the application's log records and traces to the running task."""
