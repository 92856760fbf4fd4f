"""Entry point of a ``LocalCluster``'s nodes: the regular CLI, with idempotency keys that can be cleared.

No request deletes an idempotency key, and a new cluster would be slow to start, and be rejected by existing
clients. So these nodes combine each key with a *scope*, which they read from a file that
``LocalCluster.clear`` replaces. The keys of earlier scopes match no request, and expire as usual.

The first argument is the path of that file.
"""

import re
import runpy
import sys
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from raftkv.base.gc_threshold import increase_gc_threshold
from raftkv.protocol.numbered_keys import parse_sequenced_key
lazy from raftkv.api import ApiLimits
lazy from raftkv.api.http.parameters import IDEMPOTENCY_KEY


def scope_idempotency_keys(scope_file: Path) -> None:
    """Patch the parser of the header ``Idempotency-Key``."""
    parse, schema = IDEMPOTENCY_KEY.parse, IDEMPOTENCY_KEY.schema

    def parse_in_scope(data: bytes, limits: ApiLimits) -> str | None:
        key = parse(data, limits) or ""
        is_valid = len(key) <= schema["maxLength"] and re.fullmatch(schema["pattern"], key)
        # An invalid key must still be refused. A numbered key is random, so no other test has it.
        if not is_valid or parse_sequenced_key(key) or not scope_file.exists():
            return key
        return sha256(scope_file.read_bytes() + data).hexdigest()

    object.__setattr__(IDEMPOTENCY_KEY, "parse", parse_in_scope)


if __name__ == "__main__":
    increase_gc_threshold()  # for faster imports
    scope_file = Path(sys.argv.pop(1))
    # Without the server's packages, the CLI says how to install them.
    with suppress(ImportError):
        scope_idempotency_keys(scope_file)
    runpy.run_module("raftkv", run_name="__main__")
