"""A fake restore, for plug-ins whose tests control the clock."""

from datetime import datetime

import pytest

from raftkv import Client, RestoreInfo


def fake_restore(monkeypatch: pytest.MonkeyPatch, client: Client, prefix: str, time: datetime | None) -> None:
    """Make ``client`` report that the current keys under ``prefix`` were restored at ``time``."""
    restore = RestoreInfo(max(item.mod_revision for item in client.scan(prefix)) + 1, time)

    def restore_since(_key: str, revision: int) -> RestoreInfo | None:
        return restore if revision < restore.revision else None

    monkeypatch.setitem(vars(client), "restore_since", restore_since)
