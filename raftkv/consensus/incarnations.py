"""Pure functions that check whether a node really is the member that it claims to be.

An *incarnation* is one start of a node from its data directory. The directory has a random id, and each
incarnation has a sequence number and a random id of its own. Knowing a member's last incarnation is enough to
detect three kinds of impostor: a new disk under the old node id, an outdated copy of the right directory, and
a second process started from a copy of it. All three are unsafe, because they don't know which votes the
member has cast and which entries it has acknowledged.
"""

from collections.abc import Mapping

from raftkv.consensus.types import Incarnation

# The maximum number of incarnation ids that a data directory retains.
MAX_INCARNATIONS = 256

_NO_INCARNATIONS: Mapping[int, str] = frozendict()


def find_incarnation_conflict(
    last_known: Incarnation, claimed: Incarnation, earlier_ids: Mapping[int, str] = _NO_INCARNATIONS
) -> str:
    """Return why ``claimed`` can't belong to the same member as ``last_known``, or "" if it can.

    ``earlier_ids`` maps incarnation numbers before ``claimed`` to their ids, as far as the claimant's data
    directory has retained them (``prune_incarnations``). In the messages, "start N" is incarnation number N.
    """
    if claimed.directory_id != last_known.directory_id:
        # NB: ``protocol/diagnosis.py`` looks for these words in the reports of all releases.
        return "another data directory is registered for it"
    if claimed.number < last_known.number:
        return f"older copy of its data directory: start {claimed.number}, but {last_known.number} is known"
    if not last_known.number:
        # Only the directory is registered so far, so there is no incarnation to compare with.
        return ""
    if claimed.number == last_known.number:
        return (
            "" if claimed.id == last_known.id else "another process was started from a copy of its directory"
        )
    # ``claimed`` is newer. If its history reaches back far enough, it must include ``last_known``.
    if (
        earlier_ids
        and last_known.number >= min(earlier_ids)
        and earlier_ids.get(last_known.number) != last_known.id
    ):
        return f"its data directory is a copy that doesn't include start {last_known.number}"
    return ""


def prune_incarnations(ids_by_number: Mapping[int, str], last_registered: int) -> dict[int, str]:
    """Return the incarnation ids that a data directory must retain.

    ``last_registered`` is the number of this node's last incarnation that its Raft log records. Earlier
    incarnations are dropped, because the log is sure to have them. If too many remain, the middle ones are
    dropped, never the first, so that an outdated copy can't hide the gap in its history by restarting many
    times.
    """
    retained = [
        (number, incarnation_id)
        for number, incarnation_id in sorted(ids_by_number.items())
        if number >= last_registered
    ]
    if len(retained) <= MAX_INCARNATIONS:
        return dict(retained)
    return dict(retained[: MAX_INCARNATIONS // 2] + retained[-MAX_INCARNATIONS // 2 :])
