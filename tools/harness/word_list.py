"""A small custom state machine."""


class WordListMachine:
    """A state machine that stores words and rejects duplicates."""

    def __init__(self) -> None:
        self.words: list[str] = []
        self.times_ms: list[int] = []

    def apply(self, time_ms: int, command: bytes) -> int:
        word = command.decode()
        if word in self.words:
            raise ValueError(f"{word!r} is there already")
        self.words.append(word)
        self.times_ms.append(time_ms)
        return len(self.words)

    def snapshot(self) -> bytes:
        return " ".join(self.words).encode()

    def restore(self, data: bytes) -> None:
        self.words = data.decode().split()
