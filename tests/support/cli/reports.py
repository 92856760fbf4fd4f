"""Builders for the status and member list responses of nodes."""

from typing import Any

NODES = ("n1", "n2", "n3")


def make_status_report(
    node: str, role: str, term: int, leader: str | None, commit: int = 10, **more: Any
) -> dict[str, Any]:
    links = {other: {"connected": True} for other in NODES if other != node}
    indexes = {"commit_index": commit, "last_applied": commit, "last_index": commit, "revision": commit - 1}
    return {"node": node, "role": role, "term": term, "leader": leader, **indexes, "links": links, **more}


def make_member_row(node: str, role: str, **more: Any) -> dict[str, Any]:
    row = {"id": node, "address": f"{node}:9001", "role": role, "match_index": 7, "lag": 0, "healthy": True}
    return {**row, **more}


def make_member_list(*rows: dict[str, Any]) -> dict[str, Any]:
    leader = next((row["id"] for row in rows if row["role"] == "leader"), None)
    return {"members": list(rows), "leader": leader}
