"""Fuzzing: one target per kind of input from clients, disks or peers, and a corpus for each.

A target is a module of ``tests.fuzz.targets`` with ``fuzz(data)``, which raises when a property of it does not
hold, and ``seeds()``, real inputs to start from. ``scripts/fuzz`` searches with coverage feedback,
``test_fuzz_targets`` replays the corpus and searches a little, in every run of the tests.
"""
