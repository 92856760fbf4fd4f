"""A two-group store with authentication, for plug-ins that run in the test process."""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from raftkv import Client, Permission
from tests.support.api.groups import GroupPair
from tests.support.logs import capture_logs
from tests.support.loop_thread import LoopThread
from tools.harness.waiting import DEADLINE_S

ROOT_TOKEN = "the root token of the plug-ins' tests"


@contextmanager
def restricted_client(permission: Permission) -> Iterator[Client]:
    """Yield a client that has only this permission. Each group owns half of the shards."""
    with (
        capture_logs(),
        closing(LoopThread()) as thread,
        closing(GroupPair(thread, ROOT_TOKEN)) as groups,
        Client(groups.home.url, token=ROOT_TOKEN, timeout=DEADLINE_S, learn=False) as root,
    ):
        root.shards.rebalance()
        groups.settle()
        root.roles.set("plug-in", [permission])
        root.users.set("plug-in", roles=["plug-in"])
        groups.settle()
        token = root.tokens.create("plug-in").token
        with Client(groups.home.url, token=token, timeout=DEADLINE_S, learn=False) as client:
            yield client
