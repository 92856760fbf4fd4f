"""``raftkv``, for a lease with ``--ttl 1h``, which no load can make it lose.

As with a short TTL, a revocation is noticed soon, and a command that ignores SIGTERM is killed soon.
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
