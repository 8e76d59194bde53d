"""The nemesis: faults, grouped by component. Each is a function of a ``FaultContext`` and a random generator."""
