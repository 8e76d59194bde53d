"""A Django app whose tasks are not in a module named tasks."""
