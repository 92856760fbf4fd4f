"""The *feature level*: one number for the commands that this release's state machine understands.

An older state machine would ignore a command that it doesn't know, and the nodes' states would diverge. So a
new command, or a new meaning of one, raises ``FEATURE_LEVEL``. A cluster reaches a level when all members
support it (``server/monitors/housekeeping.py``). Until then, no node proposes a command of that level
(``KvMachine.check_supported``). An older release that finds a higher level in its log stops.
"""

from __future__ import annotations

from collections.abc import Mapping

# A new state machine has this level. It is also assumed for a member that reports no level.
OLDEST_LEVEL = 1
FEATURE_LEVEL = 1

# Never add to these names: they are what the first release understands.
_OLDEST_COMMANDS = """
    Activate AsUser Batch Begin BeginImport Claim Compact CompactImport Compare Condition Confirm Custom
    Delete DeleteRange Drop Etcd EtcdAlarm EtcdDelete EtcdGrant EtcdImport EtcdLogin EtcdPut EtcdRange
    EtcdStart EtcdTxn Fence FinishImport Follow FollowImport Freeze FromHome Get GetRange Grant Import
    ImportChanges ImportLeases Increment Join KeepAlive Keyless Leave Level OfMove Once OnceForClient
    Prepare Purge Put Refuse Revoke Sweep TakeOver Thaw Tick Trim Txn
"""

COMMAND_LEVELS: Mapping[str, int] = {
    **dict.fromkeys(_OLDEST_COMMANDS.split(), OLDEST_LEVEL),
}
"""The level that introduced each ``CommandStruct``, by its name. No such class can be defined without one."""
