"""What clients are promised holds with TLS, too: the same tests, over encrypted connections."""

from __future__ import annotations

import pytest

from tests.support.api.node import RestNode
from tests.support.certificates import certificates
from tests.unit.api.test_closing import *  # noqa: F403
from tests.unit.api.test_connection_limits import *  # noqa: F403
from tests.unit.api.test_connections import *  # noqa: F403
from tests.unit.api.test_drain import *  # noqa: F403
from tests.unit.api.test_drain import _patience  # noqa: F401


@pytest.fixture(autouse=True)
def _with_tls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RestNode, "certificates", certificates())
