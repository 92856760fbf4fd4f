"""A log of the injected faults, beside the nodes' logs and with the same time format."""

from datetime import UTC, datetime
from pathlib import Path


class FaultLog:
    def __init__(self, path: Path) -> None:
        self._path = path

    def write(self, text: str) -> None:
        """Append a line and flush it."""
        now = datetime.now(UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
        with self._path.open("a", encoding="utf-8") as file:
            file.write(f"{now} {text}\n")
