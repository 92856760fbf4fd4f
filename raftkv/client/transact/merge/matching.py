"""Finds out which object that was read each object of a put continues.

In this order, it is the very same Python object, the one of its class in the same field or dict entry, or one
that is gone from its place and has the same content or ``id``. A position in a list counts for nothing,
because elements move.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable

from raftkv.client.transact.merge.origins import Origin
from raftkv.client.transact.merge.parts import Part, encode_document
from raftkv.client.values.models import refuse


def match_parts(written: Part, root: Origin) -> dict[Part, Origin]:
    """Return the origin of each part that has one. Raises ``ValueError`` if it would have to guess."""
    return _Matcher(root).match(written)


class _Matcher:
    def __init__(self, root: Origin) -> None:
        self._root = root
        self._matches: dict[Part, Origin] = {}
        self._continued: set[Origin] = set()
        # The parts that have no origin in their own place.
        self._displaced: list[Part] = []

    def match(self, written: Part) -> dict[Part, Origin]:
        origins = list(self._root.walk())
        by_identity = {id(each.base.value): each for each in origins if each.base.value is not None}
        for part in written.walk():
            origin = self._root if part is written else by_identity.get(id(part.value))
            if origin is not None and origin.base.kind is part.kind:
                self._matches[part] = origin
                self._continued.add(origin)
        for part, origin in list(self._matches.items()):
            self._match_within(part, origin)

        new_parts: list[Part] = []
        while self._displaced:
            parts, self._displaced = self._displaced, []
            for part in self._match_by_content(parts, origins):
                new_parts.append(part)
                self._displaced += self._list_unmatched(part.parts.values())
        self._refuse_possible_copies(new_parts, origins)
        return self._matches

    def _add(self, part: Part, origin: Origin) -> None:
        self._matches[part] = origin
        self._continued.add(origin)
        self._match_within(part, origin)

    def _match_within(self, parent: Part, parent_origin: Origin) -> None:
        parts = self._list_unmatched(parent.parts.values())
        if parent.kind is list:
            self._displaced += self._match_by_content(parts, parent_origin.parts.values())
            return
        for part in parts:
            origin = parent_origin.parts.get(part.path[-1])
            if origin is not None and _may_continue(part, origin):
                self._add(part, origin)
            else:
                self._displaced.append(part)

    def _match_by_content(self, parts: list[Part], origins: Iterable[Origin]) -> list[Part]:
        """Match the parts that are unchanged or have the same id, and return the others."""
        candidates = list(origins) if parts else []
        self._match_by(lambda part: encode_document(part.document), parts, candidates, in_order=True)
        self._match_by(lambda part: part.id, self._list_unmatched(parts), candidates, in_order=False)
        return self._list_unmatched(parts)

    def _match_by(
        self,
        identify: Callable[[Part], bytes | None],
        parts: list[Part],
        origins: list[Origin],
        *,
        in_order: bool,
    ) -> None:
        """Match by a key. With ``in_order``, several with one key count if none of them has been removed."""
        groups = defaultdict[object, tuple[list[Part], list[Origin]]](lambda: ([], []))
        for part in parts:
            if (key := identify(part)) is not None:
                groups[part.kind, key][0].append(part)
        for origin in origins if groups else ():
            if origin not in self._continued and (
                group := groups.get((origin.base.kind, identify(origin.base)))
            ):
                group[1].append(origin)
        for same_parts, same_origins in groups.values():
            are_alike = all(each.stored == same_origins[0].stored for each in same_origins[1:])
            if are_alike or (in_order and len(same_origins) <= len(same_parts)):
                for part, origin in zip(same_parts, same_origins, strict=False):
                    self._add(part, origin)

    def _refuse_possible_copies(self, new_parts: list[Part], origins: list[Origin]) -> None:
        """Raise if a new part may be the changed copy of a list element whose fields would be lost."""
        lost = {
            (origin.base.kind, origin.base.id)
            for origin in (origins if new_parts else ())
            if origin.is_element and origin not in self._continued and self._loses_fields(origin)
        }
        for part in new_parts:
            if (part.kind, None) in lost or (part.kind, part.id) in lost:
                refuse(
                    part.path,
                    f"may be a changed copy of a list element with stored fields that its class doesn't "
                    f"write. To keep them, change that element in place, or give each {part.kind.__name__} "
                    "a unique id. To drop them, put a dict",
                )

    def _loses_fields(self, removed: Origin) -> bool:
        return any((each.unknown or each.excluded) and each not in self._continued for each in removed.walk())

    def _list_unmatched(self, parts: Iterable[Part]) -> list[Part]:
        return [part for part in parts if part not in self._matches]


def _may_continue(part: Part, origin: Origin) -> bool:
    """Return whether a part is in the place of its own origin, and not of another thing."""
    ids = part.id, origin.base.id
    return part.kind is origin.base.kind and (None in ids or ids[0] == ids[1])
