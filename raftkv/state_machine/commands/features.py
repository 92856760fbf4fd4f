"""Feature levels, which keep new commands out of the log until every member has been upgraded.

A *feature level* is a version number for the set of commands that a state machine understands. An older state
machine would ignore an unknown command, and its state would diverge from the other nodes. Therefore, adding a
command or changing a command's meaning requires raising ``FEATURE_LEVEL``.

A cluster moves to a level once all members support it (``server/monitors/housekeeping.py``). Until then, no
node proposes a command of that level (``KvMachine.check_supported``). A node stops if its log contains a
higher level than its release supports.
"""

from __future__ import annotations

from collections.abc import Mapping

# The level of a new state machine. Also assumed for a member that doesn't report its level.
OLDEST_LEVEL = 1
# The highest level that this release supports.
FEATURE_LEVEL = 1

# The structs that the first release understands. Never add to this list.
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
"""The level that introduced each ``CommandStruct``, by class name. Defining an unlisted subclass fails."""
