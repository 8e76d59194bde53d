"""Swarm tests of the state machine (Groce et al., "Swarm Testing", ISSTA 2012). Run them with ``scripts/swarm``.

An episode enables a small random subset of the features, over very few queues and ids, so that rare combinations occur
within a few dozen log entries. Some episodes start from a store whose counters are just below 2**31 or 2**32.

- ``steps``: what an episode consists of.
- ``generator``: draws steps from the declarations in ``core``.
- ``binding``: fills in what depends on the state, such as versions, so that any step can be left out.
- ``episode``: runs steps on a primary machine, and compares it with a replica that was restored or imported.
- ``general_paths``: a further machine for that comparison, which takes no fast path.
- ``disk``: keeps the replica's values on disk.
- ``guarantees``: checks each operation against ``docs/guarantees.md``.
- ``scheduling``, ``shared_limits``: a reference model of which task a claim gets.
- ``budgets``: a reference model of what each operation charges.
- ``teams``, ``team_tokens``: check that no operation has an effect beyond its token's permissions and quotas.
- ``invariants``: compares each index and counter with a recount.
- ``search``: runs episodes, and shrinks those that fail.
"""
