"""The faults that a simulation injects. Each is a function of a ``FaultContext`` and a random generator."""
