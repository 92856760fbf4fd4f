"""A node that corrupts data: ``python -m tests.support.cluster.corrupted KEY serve ...``.

Its state machine reverses values that are put at KEY. Everything else is the real node.
"""

import sys
from collections.abc import Iterable

from raftkv.cli import main
from raftkv.state_machine.store.store import PlainWrite, Store


def corrupt(corrupted_key: bytes) -> None:
    original = Store.apply_writes

    def put_all(self: Store, puts: Iterable[PlainWrite]) -> list[int]:
        return original(
            self,
            [
                (key, value[::-1] if value and key == corrupted_key else value, kind)
                for key, value, kind in puts
            ],
        )

    Store.apply_writes = put_all  # type: ignore[method-assign]


if __name__ == "__main__":
    corrupt(sys.argv.pop(1).encode())
    main()
