"""Tests of rolling upgrades and downgrades under load, and the other versions of raftq that they run."""
