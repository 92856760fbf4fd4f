"""A minimal reference model of the state machine, which keeps a full copy of the store for each revision."""

from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

Row = tuple[bytes, int, int, int, str | None, int]  # value, create, mod, version, content type, lease
RowsByKey = dict[bytes, Row]


@dataclass
class StoreModel:
    revision: int = 0
    rows: RowsByKey = field(default_factory=dict)
    history: list[RowsByKey] = field(default_factory=lambda: [{}])  # indexed by revision
    # TTL, expiry, is implicit
    leases: dict[int, tuple[int, int, bool]] = field(default_factory=dict)
    next_lease: int = 1
    idempotency_keys: set[str] = field(default_factory=set)

    def apply_changes(self, changes: dict[bytes, Row | None]) -> None:
        """Apply all ``changes`` in one revision. None deletes a key."""
        if not changes:
            return
        self.revision += 1
        affected_leases = {row[5] for key in changes if (row := self.rows.get(key)) is not None}
        for key, row in changes.items():
            if row is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = row
        self.history.append(deepcopy(self.rows))
        for lease in affected_leases:
            lease_state = self.leases.get(lease)
            if lease_state and lease_state[2] and not any(row[5] == lease for row in self.rows.values()):
                del self.leases[lease]

    def expire_leases(self, time_ms: int) -> None:
        expired = sorted((end, lease) for lease, (_, end, _) in self.leases.items() if end <= time_ms)
        for _, lease in expired:
            self.leases.pop(lease, None)
            self.apply_changes({key: None for key, row in self.rows.items() if row[5] == lease})

    def build_row(
        self, rows: RowsByKey, key: bytes, value: bytes, content_type: str | None, lease: int
    ) -> Row:
        old = rows.get(key)
        revision = self.revision + 1
        if old is None:
            return (value, revision, revision, 1, content_type, lease)
        return (value, old[1], revision, old[3] + (old[2] != revision), content_type, lease)

    def list_events(self, after: int) -> list[tuple[int, bytes, Any, Any]]:
        """Derive the events by comparing consecutive revisions. Within a revision, they are sorted by key."""
        events = []
        for revision in range(after + 1, self.revision + 1):
            previous = self.history[revision - 1]
            current = self.history[revision]
            for key in sorted(previous.keys() | current.keys()):
                if previous.get(key) != current.get(key):
                    events.append((revision, key, previous.get(key), current.get(key)))
        return events
