"""Mutation tests: each mutant disables one safeguard, and the simulator must detect it.

To add a mutant, list it in its subsystem's module, with the function to replace and its replacement.
Production code has no flags for this, because it is patched in the simulator's process::

    Mutant("directory never synced", ((SimFileSystem, "sync_directory", _nothing),))

To change part of a function, use ``edit``. A copy would silently become outdated, but an edit fails on import
once its text is gone::

    edit(RaftElection, "on_request_vote", "state.voted_for in (None, sender)", "True")

Each mutant first gets a seed that has detected it before (``seeds.py``). That only counts if the same run
passes with the safeguard. A change to the code can alter a run, and the search then restarts at seed 0.
``./scripts/test --mutants --rewrite`` saves the new seeds. Read how they fail, because an unrelated bug in
the mutant or the simulator proves nothing.

Random runs never reach some situations, such as a full table of idempotency keys. For these, write a scripted
scenario in ``scenarios.py``, and pass it as ``scenario`` to a mutant in ``scripted.py``. A scenario checks
only what clients and operators see, unless it is a ``checked_scenario``, and changes no random run. With its
safeguard, it must pass with the seeds 0, 1 and 2.

These safeguards have no mutant, and only other tests cover them:

- ``tests/unit/consensus``: a reply to an earlier heartbeat round doesn't count for later ones. A membership
  change leaves a majority of healthy voters. A learner catches up before it votes. After a split vote, a
  candidate whose disk hung lets others campaign.
- ``tests/unit/golden/paxos/obsolete_log_is_not_sent.txt``: a voter that lacks committed entries sends the
  candidate none.
- ``tests/unit/storage/test_manifest.py``: after a graceful shutdown during a repair, the manifest still
  records the lost end of the log. An older manifest or identity file isn't trusted.
- ``tests/unit/api/test_cluster_id_header.py``: requests for another cluster are rejected.
- ``tests/unit/database/test_overdue_key_remover.py``: a read reuses no outdated scan for overdue keys.

See also ``docs/internals/how-it-is-tested.md``.
"""
