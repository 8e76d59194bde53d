"""Fuzzing: one target for each kind of input from clients, disks or peers, and a corpus for each target.

A target is a module of ``tests.fuzz.targets``. Its ``fuzz(data)`` raises if a property is violated, and its ``seeds()``
yields the initial inputs. ``scripts/fuzz`` runs a coverage-guided search. ``test_fuzz_targets`` replays the corpus, and
tries a few mutations of it.
"""
