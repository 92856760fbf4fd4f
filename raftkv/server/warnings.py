"""The warnings of a node. ``raftkv status`` and the dashboard show these sentences, and have none of their
own.

To add a warning, add a function to ``_SOURCES``. All functions here are pure.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from raftkv.base.text import rough_age, size_text

# The share of the quota above which a node warns. The alert uses the same value.
_NEARLY_FULL = 0.9

_Status = Mapping[str, Any]
_Warnings = Iterator[tuple[str, str]]


def warnings_of(status: _Status) -> dict[str, str]:
    """Return the text of each warning, by the name of its condition. ``status`` has fields of ``/v1/status``,
    of which any but ``node`` may be missing.

    The name of a node's own condition begins with the node's id. A condition of the whole cluster has the
    same name on all nodes, so that it is shown once.
    """
    return {name: text for source in _SOURCES for name, text in source(status["node"], status)}


def _repair(node: str, status: _Status) -> _Warnings:
    if status.get("repairing"):
        yield (
            f"{node}/repairing",
            f"{node} has lost entries to damage, and can't lead until it has them again",
        )


def _no_data(node: str, status: _Status) -> _Warnings:
    if status.get("knows_members") is False and not status.get("repairing"):
        yield f"{node}/no_data", f"{node} doesn't have the cluster's data. It gets it once it is added"


def _peers(node: str, status: _Status) -> _Warnings:
    for field, what in (("waiting_for", "is waiting for"), ("rejected_by", "is rejected by")):
        for peer, reason in sorted(status.get(field, {}).items()):
            yield f"{node}/{field}/{peer}", f"{node} {what} {peer}: {reason}"


def _damage(node: str, status: _Status) -> _Warnings:
    if (damage := status.get("damage")) and damage["found"]:
        pending = ", which it hasn't replaced yet" if damage["files"] else ""
        yield f"{node}/damage", f"{node} has found damaged files{pending}: check its disk and its log"


def _disk(node: str, status: _Status) -> _Warnings:
    if status.get("disk_full"):
        yield f"{node}/disk_full", f"Disk full on {node}: free some space. It can't store writes or votes"


def _alarms(node: str, status: _Status) -> _Warnings:
    if alarm := status.get("alarm"):
        yield f"{node}/alarm", f"Alarm on {node}: {alarm}"
    for name, text in status.get("etcd_alarms", {}).items():
        yield f"etcd_alarms/{name}", text


def _quota(_: str, status: _Status) -> _Warnings:
    used, quota = status.get("store_bytes"), status.get("quota_bytes")
    if used and quota and used > _NEARLY_FULL * quota:
        member = status.get("quota_member")
        advice = (
            f"delete keys, or give {member} more memory" if member else "delete keys, or raise --quota-bytes"
        )
        yield "quota", f"The store uses {used / quota:.0%} of its quota of {size_text(quota)}: {advice}"


def _history(node: str, status: _Status) -> _Warnings:
    if (age_ms := (status.get("archive") or {}).get("cut_short_ms")) is not None:
        yield (
            f"{node}/history_cut_short",
            f"{node} lacks space for its history, and has removed changes that are only {rough_age(age_ms)} "
            "old: raise --archive-bytes, free its disk, or name busy keys with --archive-busy-prefix",
        )


_SOURCES = (_repair, _no_data, _peers, _damage, _disk, _alarms, _quota, _history)
