"""How a JSON response represents bytes, which a msgpack response carries unchanged."""

from base64 import b64encode
from typing import Any

# UTF-8 values up to this size are always encoded as text, even if they contain control characters.
ALWAYS_TEXT_BYTES = 64 << 10
_CONTROL_CHARS = bytes(range(32)).translate(None, b"\t\n\r")


def encode_text_or_base64(field_name: str, data: bytes) -> dict[str, Any]:
    """Encode bytes as a JSON field: as text if they are UTF-8, or else under ``<field_name>_base64``.

    A large value also uses base64 if at least a quarter of it is ``_CONTROL_CHARS``, such as NUL bytes. JSON
    needs up to six bytes for each of them, and escaping them takes 40 ms per MiB.
    """
    if len(data) <= ALWAYS_TEXT_BYTES or _is_mostly_printable(data):
        try:
            return {field_name: data.decode()}
        except UnicodeDecodeError:
            pass
    return {f"{field_name}_base64": b64encode(data).decode()}


def _is_mostly_printable(data: bytes) -> bool:
    without_control_chars = data.translate(None, _CONTROL_CHARS)
    return len(without_control_chars) > len(data) * 3 // 4


def encode_prefix(prefix: bytes) -> Any:
    """Encode an element of a page's ``prefixes``: as text, or else as ``{"prefix_base64": ...}``."""
    document = encode_text_or_base64("prefix", prefix)
    return document.get("prefix", document)
