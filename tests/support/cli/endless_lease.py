"""A ``raftkv`` entry point for use with ``--ttl 1h``, so that machine load can't expire the lease.

It still detects a revocation, and kills a command that ignores SIGTERM, as quickly as with a short TTL.
"""

from unittest.mock import patch

from raftkv.cli import main

if __name__ == "__main__":
    with (
        patch("raftkv.client.calls.leases._RENEWALS_PER_TTL", 3600 / 0.1),
        patch("raftkv.cli.coordination.child.SIGTERM_TTL_FRACTION", 0.3 / 3600),
        patch("raftkv.cli.coordination.child.SIGKILL_TTL_FRACTION", 0.1 / 3600),
    ):
        main(prog_name="raftkv")
