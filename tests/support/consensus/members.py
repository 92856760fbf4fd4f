"""Helpers that extract, format and check memberships in consensus tests."""

from collections.abc import Iterable, Sequence

from raftkv.consensus.membership import decode_membership
from raftkv.consensus.types import Entry, EntryKind, InvariantViolation, Membership, NodeId


def find_latest_membership(log: Iterable[Entry], before: Membership) -> Membership:
    """Return the membership in effect at the end of ``log``, given the initial membership ``before``."""
    config_entries = [entry for entry in log if entry.kind is EntryKind.CONFIG]
    return decode_membership(config_entries[-1].data) if config_entries else before


def format_membership(membership: Membership) -> str:
    """Format a membership, followed by its addresses.

    - ``{n1 n2 n3}``: voters.
    - ``{n1 n2 n4 | n1 n2 n3}``: the incoming and outgoing voters of a joint membership.
    - ``{n1 +n4}``: n4 is a learner.
    - ``{n1 +n4! +n5!n1}``: both learners will be promoted, and n5 will replace n1.
    """
    words: list[str] = [*membership.voters]
    if membership.is_joint:
        words += ["|", *membership.outgoing]
    for learner in membership.learners:
        words.append(f"+{learner.node}{'!' if learner.promote else ''}{learner.replaces or ''}")
    addresses = [f" {node}={address}" for node, address in membership.addresses]
    return "{" + " ".join(words) + "}" + "".join(addresses)


def check_single_pending_change(node: NodeId, log: Sequence[Entry], committed: int) -> None:
    """Check that the log has at most one uncommitted membership change."""
    pending = [entry.index for entry in log if entry.kind is EntryKind.CONFIG and entry.index > committed]
    if len(pending) > 1:
        raise InvariantViolation(f"{node} has changes of members at {pending}; only {committed} is committed")


def check_membership_transition(before: Membership, after: Membership) -> None:
    """Check that ``after`` may follow ``before``.

    Voters only change by entering a joint membership, whose outgoing voters are the previous voters. A joint
    membership may only be followed by its target membership.
    """
    if before.is_joint:
        is_valid = not after.is_joint and after.voters == before.voters
    elif after.is_joint:
        is_valid = after.outgoing == before.voters
    else:
        is_valid = after.voters == before.voters
    if not is_valid:
        raise InvariantViolation(f"{format_membership(after)} follows on {format_membership(before)}")
