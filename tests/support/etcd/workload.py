"""Random requests on a few keys, many of which etcd rejects."""

from random import Random
from typing import Any

# NB: at most six. The order of equal elements in longer lists depends on Go's sorting algorithm.
KEYS = (b"\0a", b"a", b"a/1", b"b", b"c\xff", b"\xff\xff")
LEASES = (7, -7, (1 << 63) - 1)
_TARGETS = ("version", "create_revision", "mod_revision", "value", "lease")


class EtcdWorkload:
    """A random request generator. The caller keeps ``revision`` equal to the store's revision."""

    def __init__(self, seed: int, leases: tuple[int, ...] = LEASES) -> None:
        self.leases = leases
        self.random = Random(seed)
        self.revision = 1

    def request(self, *, compacts: bool = True) -> tuple[str, dict[str, Any]]:
        lease = self.random.choice(self.leases)
        kinds = [
            (8, "kv/put", self._put),
            (6, "kv/range", self._range),
            (1, "kv/deleterange", self._delete),
            (12, "kv/txn", self._txn),
            (1, "lease/grant", lambda: {"ID": lease, "TTL": 1000}),
            (0.3, "lease/revoke", lambda: {"ID": lease}),
            (0.3, "lease/keepalive", lambda: {"ID": lease}),
            (0.3 * compacts, "kv/compaction", lambda: {"revision": self._revision(), "physical": True}),
        ]
        _, path, make = self.random.choices(kinds, [kind[0] for kind in kinds])[0]
        return path, make()

    def _sample_fields(self, chance: float, **fields: Any) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if self.random.random() < chance}

    def _revision(self) -> int:
        return max(1, self.revision - self.random.randrange(-1, 12))

    def _value(self) -> bytes:
        return self.random.choice([b"", b"1", b"2", b"\0\xff"])

    def _key_range(self, ends: tuple[bytes, ...] = (*KEYS, b"\0", b"\0")) -> dict[str, Any]:
        return {
            "key": self.random.choice((*KEYS, b"\0")),
            **self._sample_fields(0.6, range_end=self.random.choice(ends)),
        }

    def _put(self) -> dict[str, Any]:
        return {
            "key": self.random.choice(KEYS),
            **self._sample_fields(0.7, value=self._value()),
            **self._sample_fields(0.2, lease=self.random.choice(self.leases), prev_kv=True),
            **self._sample_fields(0.05, ignore_value=True, ignore_lease=True),
        }

    def _delete(self) -> dict[str, Any]:
        """Build a bounded delete: etcd doesn't detect that an open-ended one overlaps a transaction's put."""
        return self._key_range(KEYS) | self._sample_fields(0.5, prev_kv=True)

    def _range(self) -> dict[str, Any]:
        randrange = self.random.randrange
        bounds = {
            f"{side}_{field}_revision": self._revision()
            for side in ("min", "max")
            for field in ("mod", "create")
        }
        return {
            **self._key_range(),
            **self._sample_fields(
                0.5, limit=randrange(-1, 4), sort_order=randrange(3), sort_target=randrange(5)
            ),
            **self._sample_fields(
                0.12, revision=self._revision(), keys_only=True, count_only=True, serializable=True, **bounds
            ),
        }

    def _compare(self) -> dict[str, Any]:
        randrange = self.random.randrange
        target = self.random.randrange(5)
        operands = (
            randrange(3),
            self._revision(),
            self._revision(),
            self._value(),
            self.random.choice(self.leases),
        )
        return {
            **self._key_range(),
            "target": target,
            "result": randrange(4),
            **self._sample_fields(0.7, **{_TARGETS[target]: operands[target]}),
        }

    def _txn(self, depth: int = 0) -> dict[str, Any]:
        def branch() -> list[dict[str, Any]]:
            kinds = [("put", self._put)] * 3 + [("range", self._range)] * 2
            # NB: etcd doesn't detect that a put overlaps a later delete in another nested transaction.
            kinds += [("delete_range", self._delete)] * (not depth) + [
                ("txn", lambda: self._txn(depth + 1))
            ] * (depth < 2)
            return [
                {f"request_{name}": make()}
                for name, make in self.random.choices(kinds, k=self.random.randrange(4))
            ]

        return {
            "compare": [self._compare() for _ in range(self.random.randrange(3))],
            "success": branch(),
            "failure": branch(),
        }
