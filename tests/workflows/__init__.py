"""Random workflows on the real worker and state machine, in simulated time. ``scripts/e2e workflows`` runs many.

``programs`` generates and interprets them, ``simulation`` runs one with a fault at a chosen write, and ``properties``
has what must hold for each. ``operators``, ``releases`` and ``incidents`` add what happens to workflows in production.
"""
