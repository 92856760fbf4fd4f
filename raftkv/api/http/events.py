"""Encoding and caching of the events in streaming responses, such as watches.

A cached event is encoded once per format, however many clients receive it. Large writes share the encoded
bytes all the way to the sockets, while small ones are copied.

Watches of the same keys are woken together, so most of them pull the same changes. The first to send them
also caches the whole *delivery*, and the others needn't visit each change.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, Self

import msgspec

from raftkv.api.http.documents import ApiDocument
from raftkv.api.http.formats import to_jsonable

NDJSON = "application/x-ndjson"
SSE = "text/event-stream"

_MAX_CACHED_EVENTS = 4_096
_MAX_CACHED_BYTES = 8 << 20
# The share of ``--max-buffer-bytes`` that each API's cache may add. ``server/host/memory.py`` allows for it.
_BUFFER_SHARE = 1 / 8


class StreamEvent:
    """An event in a streaming response, with its cached encodings.

    A client sends ``id`` to resume after the event. If ``id`` is None, the stream can't be resumed there.
    """

    __slots__ = ("_encoded_ndjson", "_encoded_sse", "data", "id", "name", "pending_reader_counts")

    def __init__(self, name: str, id: str | None, data: ApiDocument) -> None:
        self.name = name
        self.id = id
        self.data = data

        # For each media type, the number of streams whose clients haven't read the event yet. ``streams.py``
        # maintains it, to count the memory of a shared encoding only once.
        self.pending_reader_counts = {NDJSON: 0, SSE: 0}
        # Empty until ``encode`` is first called for that format.
        self._encoded_ndjson = b""
        self._encoded_sse = b""

    def encode(self, media_type: str) -> bytes:
        """Encode the event as a line of JSON (``NDJSON``), or as a server-sent event (``SSE``)."""
        if media_type == NDJSON:
            if not self._encoded_ndjson:
                self._encoded_ndjson = _encode_ndjson(self.name, self.id, to_jsonable(self.data))
            return self._encoded_ndjson
        if not self._encoded_sse:
            self._encoded_sse = _encode_sse(self.name, self.id, to_jsonable(self.data))
        return self._encoded_sse


class EncodedDelivery(StreamEvent):
    """Consecutive events in one media type, which streams write and count as one."""

    __slots__ = ()

    def __init__(self, last_event: StreamEvent, encoded_events: Iterable[bytes]) -> None:
        super().__init__(last_event.name, last_event.id, last_event.data)
        self._encoded_ndjson = self._encoded_sse = b"".join(encoded_events)

    @classmethod
    def from_events(cls, events: Sequence[StreamEvent], media_type: str) -> Self:
        return cls(events[-1], [event.encode(media_type) for event in events])

    @classmethod
    def from_documents(
        cls, names: Sequence[str], ids: Sequence[str], documents: Sequence[ApiDocument], media_type: str
    ) -> Self:
        """Encode events in bulk, which is several times as fast as creating a ``StreamEvent`` for each."""
        encode = _encode_ndjson if media_type == NDJSON else _encode_sse
        last_event = StreamEvent(names[-1], ids[-1], documents[-1])
        return cls(last_event, map(encode, names, ids, to_jsonable(list(documents)), strict=True))


def _encode_ndjson(name: str, event_id: str | None, jsonable: Any) -> bytes:
    metadata = {"event": name} if event_id is None else {"event": name, "id": event_id}
    fields = msgspec.to_builtins(jsonable) if isinstance(jsonable, ApiDocument) else jsonable
    return msgspec.json.encode(metadata | fields) + b"\n"


def _encode_sse(name: str, event_id: str | None, jsonable: Any) -> bytes:
    """See https://html.spec.whatwg.org/multipage/server-sent-events.html"""
    prefix = f"event: {name}\n" if event_id is None else f"id: {event_id}\nevent: {name}\n"
    return b"%sdata: %s\n\n" % (prefix.encode(), msgspec.json.encode(jsonable))


class StreamEventCache[T]:
    """A FIFO cache of a node's most recent events and deliveries, bounded by count and total size."""

    def __init__(self, max_buffer_bytes: int) -> None:
        self._budget_bytes = _BUFFER_SHARE * max_buffer_bytes
        # Each event is stored with its size in bytes.
        self._events: OrderedDict[Hashable, tuple[T, int]] = OrderedDict()
        self._size_bytes = 0

    def __contains__(self, key: Hashable) -> bool:
        return key in self._events

    def get(self, key: Hashable) -> T | None:
        cached = self._events.get(key)
        return None if cached is None else cached[0]

    def get_or_create(self, key: Hashable, create: Callable[[], T], size: int | Callable[[T], int]) -> T:
        """Return the cached event for ``key``, or call ``create`` and cache the result.

        ``size`` is the event's approximate size in bytes, or a function that measures it.
        """
        cached = self._events.get(key)
        if cached is not None:
            event, _ = cached
            return event
        event = create()
        size_bytes = size if isinstance(size, int) else size(event)
        self._events[key] = event, size_bytes
        self._size_bytes += size_bytes

        # Never evict the newest event, however large it is, because other watches are about to need it.
        max_bytes = min(_MAX_CACHED_BYTES, self._budget_bytes)
        while len(self._events) > 1 and (
            len(self._events) > _MAX_CACHED_EVENTS or self._size_bytes > max_bytes
        ):
            _, (_, evicted_bytes) = self._events.popitem(last=False)
            self._size_bytes -= evicted_bytes
        return event
