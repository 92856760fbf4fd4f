"""Property tests of the rule that a model is stored only if its class reads it back."""

import dataclasses
from collections import Counter
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from typing import Annotated, Any, TypeAliasType

import msgspec
import pytest
from pydantic import AfterValidator, AwareDatetime, BaseModel, PositiveInt, TypeAdapter

from raftkv.client.encoding import encode_value
from raftkv.client.values.json_values import decode_json, encode_unchecked
from tests.support.client.healthy_models import Signed
from tests.support.client.model_generator import LIBRARIES, ModelGenerator, Shape
from tests.support.scale import scaled

pytestmark = pytest.mark.slow
for_each_library = pytest.mark.parametrize("library", LIBRARIES)


class Stranger(BaseModel):
    stranger: int


def is_equal(written: Any, read: Any) -> bool:
    """Compare without the code under test, and also the fields that ``==`` skips."""
    if dataclasses.is_dataclass(written) or isinstance(written, BaseModel | msgspec.Struct):
        kind = type(written)
        names = getattr(kind, "__dataclass_fields__", None) or getattr(kind, "__struct_fields__", None)
        return kind is type(read) and all(
            is_equal(getattr(written, name), getattr(read, name)) for name in names or kind.model_fields
        )
    if isinstance(written, list | tuple) and isinstance(read, list | tuple):
        return len(written) == len(read) and all(map(is_equal, written, read, strict=True))
    if isinstance(written, dict) and isinstance(read, dict):
        return written.keys() == read.keys() and all(is_equal(written[key], read[key]) for key in written)
    if type(written) is float and isinstance(read, date | time | timedelta):  # The field has converted it.
        return read == TypeAdapter(type(read)).validate_python(written)
    if type(written) is str and type(read) is bytes:
        return written.encode() == read
    if isinstance(written, time) and isinstance(read, time):  # ``==`` ignores a zone without a fixed offset.
        return written == read and (written.tzinfo is None) == (read.tzinfo is None)
    return bool(written == read)


def list_forms(shape: Shape) -> list[tuple[Any, Any]]:
    """Return a model alone, and in containers that are checked in other ways, each with its type."""
    kind = shape.hint
    return [
        (shape.make(), kind),
        (shape.make(), TypeAliasType("Alias", kind | None)),
        ([shape.make() for _ in range(9)], list[kind]),
        ({"a": [shape.make()], "b": []}, dict[str, list[kind]]),
        (Signed(shape.make()), Signed[kind]),
    ]


@for_each_library
def test_ordinary_model_is_stored_and_read_back_equal(library: str) -> None:
    for seed in range(scaled(60)):
        for value, kind in list_forms(ModelGenerator(seed, is_wild=False).model(library)):
            data = encode_value(value)
            assert is_equal(value, decode_json(data, kind)), f"seed {seed}"
            assert data == encode_unchecked(value), f"seed {seed}"


@for_each_library
def test_any_model_is_refused_or_read_back_equal(library: str) -> None:
    refusals = []
    stored_count = 0
    for seed in range(scaled(150)):
        for value, kind in list_forms(ModelGenerator(seed, is_wild=True).model(library)):
            try:
                data = encode_value(value)
            except ValueError as error:
                refusals.append(f"seed {seed}: {error}")
            else:
                stored_count += 1
                assert is_equal(value, decode_json(data, kind)), f"seed {seed}"
    assert [text for text in refusals if "can't be stored, because" not in text or "hunter2" in text] == []
    assert stored_count / 5 < len(refusals) < stored_count * 5


@for_each_library
@pytest.mark.parametrize("is_wild", [False, True])
def test_union_with_a_pydantic_model_raises_or_returns_what_was_stored(library: str, is_wild: bool) -> None:
    for seed in range(scaled(60)):
        shape = ModelGenerator(seed, is_wild=is_wild).model(library)
        value = shape.make()
        try:
            read = decode_json(encode_value(value), shape.hint | Stranger)
        except ValueError, TypeError:
            assert is_wild or library != "pydantic", f"seed {seed}"
        else:
            assert is_equal(value, read), f"seed {seed}"


def list_neighborhoods(value: Any, kind: Any) -> list[tuple[Any, Any]]:
    """Return values that begin with ``value``, each with a type whose other parts involve pydantic."""
    other = dataclasses.make_dataclass("Other", [("other", int)])
    timed = dataclasses.make_dataclass("Timed", [("at", AwareDatetime)])
    return [
        ([value], list[kind | Stranger]),
        ([value], list[kind | other]),
        ([value, 1], tuple[kind, PositiveInt]),
        ([value, Stranger(stranger=1)], tuple[kind, Stranger]),
        ([value, {"a": 1}], tuple[kind, Counter[str]]),
        ([value, timed(datetime(2030, 1, 2, tzinfo=UTC))], tuple[kind, timed]),
        ([value, value], Annotated[list[kind], AfterValidator(lambda values: values[:1])]),
    ]


@pytest.mark.parametrize("grammar", ["ordinary", "wild", "around pydantic"])
def test_rest_of_a_type_never_changes_the_data_of_a_dataclass(grammar: str) -> None:
    counts = Counter()
    for seed in range(scaled(40)):
        generator = ModelGenerator(seed, is_wild=grammar == "wild")
        is_mixed = grammar == "around pydantic"
        shape = generator.dataclass_around_pydantic() if is_mixed else generator.model("dataclass")
        value = shape.make()
        for index, (whole, kind) in enumerate(list_neighborhoods(value, shape.hint)):
            with suppress(ValueError, TypeError):
                data = encode_value(whole)
                counts["stored"] += 1
                assert is_equal(value, decode_json(data, kind)[0]), f"seed {seed}, type {index}"
                counts["read"] += 1
    assert counts["read"] > counts["stored"] / 3
