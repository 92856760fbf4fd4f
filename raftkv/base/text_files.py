"""Decoding of text files that Windows programs have saved with a byte order mark (BOM), often in UTF-16."""

from __future__ import annotations

import codecs

# NB: the order matters, because the UTF-32-LE BOM starts with the UTF-16-LE BOM.
_ENCODINGS_BY_BOM = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}


def decode_using_bom(data: bytes) -> str:
    """Decode ``data`` according to its BOM, or as UTF-8 if it has none. Raises ``UnicodeDecodeError``."""
    for bom, encoding in _ENCODINGS_BY_BOM.items():
        if data.startswith(bom):
            return data[len(bom) :].decode(encoding)
    return data.decode("utf-8")
