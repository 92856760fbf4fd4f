"""Parsing of YAML sources."""

import re
import warnings
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.composer import Composer
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import MarkedYAMLError
from ruamel.yaml.events import AliasEvent
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode

from raftkv.cli.data.sync_sources.documents import LocatedText, NumberLiteral, VerbatimScalar
from raftkv.cli.data.sync_sources.limits import SourceLimitError, Tally
from raftkv.cli.data.sync_sources.names import describe_invisible_edge, require_unique_names

# The part of a YAML error that quotes an alias or tag, which may really be a secret starting with * or !.
_ALIAS_OR_TAG = re.compile(r"""(alias|tag|tag handle) ['"].*""")
# A no-break space where YAML needs an ordinary one: in the indentation, or after a list's dash or a name.
_MISPLACED_NO_BREAK_SPACE = re.compile(r"^ *(-|[^\s:#]+:)?\xa0", re.MULTILINE)
_NO_BREAK_SPACE_ADVICE = "has a no-break space (U+00A0), perhaps from pasted text: type an ordinary space"


def load_yaml(text: str) -> Any:
    # Only the pure-Python parser follows YAML 1.2, in which "no" and "12:30" are strings.
    yaml = YAML(typ="safe", pure=True)
    yaml.Composer = _CountingYamlComposer
    yaml.Constructor = _SourcePreservingYamlConstructor
    try:
        # The parser's warnings and errors quote the file, which may contain secrets. Suppress the warnings,
        # and rebuild the error messages without the quotations.
        with warnings.catch_warnings(action="ignore"):
            document = yaml.load(text)
    except MarkedYAMLError as error:
        reason = ", ".join(filter(None, (error.context, error.problem)))
        reason = _ALIAS_OR_TAG.sub(r"\1. Put text that begins with * or ! in quotes", reason)
        if space := _MISPLACED_NO_BREAK_SPACE.search(text):
            line = text.count("\n", 0, space.start()) + 1
            reason += f". Line {line} {_NO_BREAK_SPACE_ADVICE}"
        raise ValueError(f"line {error.problem_mark.line + 1}: {reason}") from error
    except AssertionError as error:
        # The parser checks the YAML version with an assertion.
        raise ValueError(f"it isn't YAML 1.1 or 1.2: {error}") from error
    return {} if document is None else document


class _CountingYamlComposer(Composer):
    """A YAML composer that enforces the limits on size and values, as if the aliases were expanded."""

    def __init__(self, loader: Any = None) -> None:
        super().__init__(loader)
        self._tally = Tally()
        self._tallies_by_anchor: dict[Node, Tally] = {}

    def compose_node(self, parent: Any, index: Any) -> Any:
        event = self.parser.peek_event()
        values_before, size_before = self._tally.values, self._tally.size
        node = super().compose_node(parent, index)
        line = event.start_mark.line + 1
        # Neither the document itself nor a plain name is a value.
        is_name = isinstance(parent, MappingNode) and index is None and isinstance(node, ScalarNode)
        own_values = 0 if parent is None or is_name else 1
        if isinstance(event, AliasEvent):
            if (content := self._tallies_by_anchor.get(node)) is None:
                raise ValueError(f"line {line}: an alias refers to a value that contains it")
            try:
                self._tally.add(content.size, content.values + own_values)
            except SourceLimitError as error:
                raise SourceLimitError(f"{error} once the alias in line {line} is expanded") from None
            return node
        size = len(node.value) if isinstance(node, ScalarNode) else 0
        if event.anchor is not None:
            self._tallies_by_anchor[node] = Tally(
                self._tally.values - values_before, self._tally.size - size_before + size
            )
        self._tally.add(size, own_values)
        return node


def _reject_pasted_characters(name: Node, value: Node) -> None:
    """Raise ``ValueError`` if an invisible character makes an entry differ from how it looks."""
    if _is_unquoted(name) and (problem := describe_invisible_edge(name.value)):
        raise ValueError(
            f"line {name.start_mark.line + 1}: a name {problem}, perhaps from pasted text: delete it, and "
            "indent with ordinary spaces. If it belongs to the name, put the name in quotes"
        )
    # What looks like a nested mapping or list would be read as one string.
    is_nested = value.start_mark.line > name.start_mark.line
    if is_nested and _is_unquoted(value) and _MISPLACED_NO_BREAK_SPACE.match(value.value):
        raise ValueError(
            f"line {value.start_mark.line + 1} {_NO_BREAK_SPACE_ADVICE}, or put the text in quotes"
        )


def _is_unquoted(node: Node) -> bool:
    return isinstance(node, ScalarNode) and not node.style


class _SourcePreservingYamlConstructor(SafeConstructor):
    """A YAML constructor that preserves the source text of numbers and dates, and rejects duplicate keys."""

    def flatten_mapping(self, node: MappingNode) -> None:
        # ruamel.yaml 0.19 doesn't check for duplicate keys in a mapping that uses a "<<" merge. Pairs that
        # were already merged come first in ``node.value``, and may be overridden.
        merged_count = len(node.merge or ())
        explicit_pairs = node.value[merged_count:]
        require_unique_names(name.value for name, _ in explicit_pairs if isinstance(name, ScalarNode))
        for name, value in explicit_pairs:
            _reject_pasted_characters(name, value)
        super().flatten_mapping(node)

    def construct_number(self, node: ScalarNode) -> NumberLiteral:
        is_integer = str(node.tag).endswith(":int")
        value = self.construct_yaml_int(node) if is_integer else self.construct_yaml_float(node)
        return NumberLiteral(node.value, value, node.start_mark.line + 1)

    def construct_text(self, node: ScalarNode) -> LocatedText:
        text = LocatedText(self.construct_scalar(node))
        text.line = node.start_mark.line + 1
        return text

    def construct_verbatim_scalar(self, node: ScalarNode) -> VerbatimScalar:
        return VerbatimScalar(self.construct_scalar(node))


for _tag in ("int", "float"):
    _SourcePreservingYamlConstructor.add_constructor(
        f"tag:yaml.org,2002:{_tag}", _SourcePreservingYamlConstructor.construct_number
    )
for _tag in ("tag:yaml.org,2002:timestamp", "!literal"):
    _SourcePreservingYamlConstructor.add_constructor(
        _tag, _SourcePreservingYamlConstructor.construct_verbatim_scalar
    )
# The parser gives the tag "value" to a bare "=". Read it as ordinary text.
for _tag in ("str", "value"):
    _SourcePreservingYamlConstructor.add_constructor(
        f"tag:yaml.org,2002:{_tag}", _SourcePreservingYamlConstructor.construct_text
    )
