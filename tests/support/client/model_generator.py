"""Generates classes of all three libraries, and values for them.

The ordinary grammar has only what must be stored. The wild one adds what may lose data: excluded and
converted fields, aliases, one-way settings, ambiguous unions, subclasses, and values of a wrong type.
"""

import dataclasses
import itertools
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from math import inf, nan
from random import Random
from typing import Annotated, Any, Literal, TypeAliasType, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
from pydantic import AfterValidator, AliasChoices, Field, PlainSerializer, SecretStr
from pydantic.alias_generators import to_camel

LIBRARIES = ("dataclass", "msgspec", "pydantic")
_ZONES = (None, UTC, timezone(timedelta(hours=-5, minutes=-30)), ZoneInfo("Europe/Stockholm"))
_TEXTS = ("", "a", "abcd", "17", " Åsa ", "null", '"\\\n', "😀", "2030-01-02")
_FLOATS = (0.0, -0.5, 1e-7, 0.1, 1e22, 3)


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Level(IntEnum):
    LOW = 1
    HIGH = 2


@dataclass
class Shape:
    """A type, and the function that makes a value for it."""

    hint: Any
    make: Callable[[], Any]


class ModelGenerator:
    def __init__(self, seed: int, *, is_wild: bool) -> None:
        self._random = Random(seed)
        self._is_wild = is_wild
        self._numbers = itertools.count()

    def model(self, library: str, depth: int = 2, *, in_pydantic: bool = False) -> Shape:
        in_pydantic = in_pydantic or library == "pydantic"
        number = next(self._numbers)
        # Wild classes share names, so that a union can confuse them.
        names = [
            f"field_{0 if self._is_wild else number}_{index}" for index in range(self._random.randint(1, 4))
        ]
        shapes = {name: self._part(library, depth, in_pydantic) for name in names}
        define = {"dataclass": self._dataclass, "msgspec": self._struct, "pydantic": self._pydantic}[library]
        kind, create = define(f"Model{number}", shapes)
        child = self._subclass(kind) if self._goes_wild() and depth < 2 else kind

        def make() -> Any:
            parts = {name: self._spoil(shape.make()) for name, shape in shapes.items()}
            return create(self._random.choice((kind, child)), parts)

        return Shape(kind, make)

    def dataclass_around_pydantic(self) -> Shape:
        """Return a plain dataclass with a field that msgspec writes, although it has pydantic's settings."""
        pick = self._random.choice
        shapes = {f"field_{index}": self._part("dataclass", 1, in_pydantic=True) for index in range(2)}
        shapes["special"] = pick(
            [
                Shape(bytes, lambda: b"abcd"),
                Shape(Annotated[int, AfterValidator(lambda cents: cents * 100)], lambda: pick((0, 5))),
                Shape(str, lambda: pick(_TEXTS)),
            ]
        )
        fields = [
            (name, shape.hint, dataclasses.field(init=self._random.random() < 0.9, default=None))
            for name, shape in shapes.items()
        ]
        config = pick([{}, {"ser_json_bytes": "hex", "val_json_bytes": "hex"}])
        decorate = pick((pydantic.with_config(**config), pydantic.dataclasses.dataclass(config=config)))
        inner = decorate(dataclasses.make_dataclass("Inner", fields))
        outer = dataclasses.make_dataclass("Outer", [("inner", inner)])

        def make() -> Any:
            value = object.__new__(inner)  # Like an assignment, this skips validation.
            vars(value).update({name: shape.make() for name, shape in shapes.items()})
            return outer(value)

        return Shape(outer, make)

    def _goes_wild(self, chance: float = 0.08) -> bool:
        return self._is_wild and self._random.random() < chance

    def _spoil(self, value: object) -> object:
        if not self._goes_wild(0.04):
            return value
        return self._random.choice(
            [
                None,
                900.0,
                2**60 + 1,
                nan,
                -inf,
                "abcd",
                b"\xff",
                {1: 2},
                {1: 2, "1": 3},
                [None],
                UUID(int=1),
                Color.RED,
            ]
        )

    def _scalar(self, in_pydantic: bool) -> Shape:
        pick = self._random.choice
        number = self._random.randrange
        binary = (b"", b"abcd", "ä".encode()) if in_pydantic else (b"", b"abcd", b"\xff\xfe\x00")
        return pick(
            [
                *self._keys(),
                Shape(float, lambda: pick(_FLOATS)),
                Shape(bool, lambda: pick((True, False))),
                Shape(bytes, lambda: pick(binary)),
                Shape(Decimal, lambda: Decimal(pick(("0", "1.10", "-1E+30", "0.1234567890123456789012")))),
                Shape(
                    datetime,
                    lambda: datetime(2030, number(1, 13), 2, 3, 4, 5, pick((0, 678901)), pick(_ZONES)),
                ),
                Shape(time, lambda: time(number(24), 30, tzinfo=pick(_ZONES[:3]))),
                Shape(timedelta, lambda: timedelta(days=number(-2, 400), microseconds=pick((0, 1500)))),
                Shape(Level, lambda: pick(list(Level))),
                Shape(Literal["on", "off"], lambda: pick(("on", "off"))),
                # A spoiled value would rightly come back from an ``Any`` field as JSON.
                *([] if self._is_wild else [Shape(Any, lambda: pick((None, 1, "a", [1.5, {"a": None}])))]),
                Shape(int | str, lambda: pick((17, "17"))),
                Shape(pydantic.PositiveInt, lambda: number(1, 9)),
                Shape(Annotated[int, msgspec.Meta(gt=0)], lambda: number(1, 9)),
            ]
        )

    def _keys(self) -> list[Shape]:
        pick = self._random.choice
        number = self._random.randrange
        return [
            Shape(str, lambda: pick(_TEXTS)),
            Shape(int, lambda: pick((0, -1, 2**62, number(1000)))),
            Shape(UUID, lambda: UUID(int=number(2**128))),
            Shape(date, lambda: date(2030, 1, number(1, 32))),
            Shape(Color, lambda: pick(list(Color))),
        ]

    def _wild_part(self, library: str, depth: int, in_pydantic: bool) -> Shape:
        pick = self._random.choice
        first, second = (self._part(library, depth - 1, in_pydantic) for _ in range(2))
        return pick(
            [
                Shape(first.hint | second.hint, lambda: pick((first, second)).make()),
                Shape(SecretStr, lambda: SecretStr("hunter2")),
                Shape(Annotated[int, AfterValidator(lambda cents: cents * 100)], lambda: pick((0, 5))),
                Shape(Annotated[str, PlainSerializer(str.upper)], lambda: pick(_TEXTS)),
                Shape(time, lambda: time(9, tzinfo=pick(_ZONES))),
                Shape(dict[int | str, int], lambda: {pick((1, "1", "a")): 1, pick((1, "1", "a")): 2}),
            ]
        )

    def _part(self, library: str, depth: int, in_pydantic: bool) -> Shape:
        if depth <= 0 or self._random.random() < 0.4:
            return self._scalar(in_pydantic)
        if self._goes_wild(0.3):
            return self._wild_part(library, depth, in_pydantic)
        pick = self._random.choice
        form = pick(
            ("model", "model", "union", "list", "tuple", "set", "dict", "optional", "alias", "typed dict")
        )
        if form == "model":
            # pydantic can't contain a struct.
            inner = pick(("dataclass", "pydantic") if in_pydantic else LIBRARIES)
            return self.model(inner, depth - 1, in_pydantic=in_pydantic)
        if form == "union":
            return self._union(library, depth, in_pydantic)
        key = pick(self._keys())
        part = self._part(library, depth - 1, in_pydantic)

        def sizes() -> range:
            return range(pick((0, 1, 2, 9)))

        name = f"Type{next(self._numbers)}"
        return {
            "list": Shape(list[part.hint], lambda: [part.make() for _ in sizes()]),
            "tuple": Shape(tuple[key.hint, part.hint], lambda: (key.make(), part.make())),
            "set": Shape(set[key.hint], lambda: {key.make() for _ in sizes()}),
            "dict": Shape(dict[key.hint, part.hint], lambda: {key.make(): part.make() for _ in sizes()}),
            "optional": Shape(part.hint | None, lambda: pick((part.make(), None))),
            "alias": Shape(TypeAliasType(name, part.hint), part.make),
            "typed dict": Shape(TypedDict(name, {"part": part.hint}), lambda: {"part": part.make()}),
        }[form]

    def _union(self, library: str, depth: int, in_pydantic: bool) -> Shape:
        """A struct's unions are of tagged structs. Other libraries tell classes apart by their fields."""
        if library != "pydantic" and not self._is_wild:
            # Only pydantic reads a union of untagged classes, and then no struct may be anywhere in the type.
            library = "pydantic" if in_pydantic else "msgspec"
        first, second = (self.model(library, depth - 1, in_pydantic=in_pydantic) for _ in range(2))
        return Shape(first.hint | second.hint, lambda: self._random.choice((first, second)).make())

    def _dataclass(self, name: str, shapes: dict[str, Shape]) -> tuple[Any, Callable[..., Any]]:
        fields = []
        for field_name, shape in shapes.items():
            options: dict[str, Any] = {"compare": self._random.random() < 0.8}
            if self._goes_wild():
                options |= {"init": False, "default_factory": _fix(shape)}
            fields.append((field_name, shape.hint, dataclasses.field(**options)))
        namespace = {}
        if self._goes_wild():
            first = next(iter(shapes))
            make_first = _fix(shapes[first])
            namespace["__post_init__"] = lambda self: object.__setattr__(self, first, make_first())
        flags = {flag: self._random.random() < 0.3 for flag in ("frozen", "slots")}
        kind = dataclasses.make_dataclass(name, fields, namespace=namespace, kw_only=True, **flags)
        return kind, _create_dataclass

    def _struct(self, name: str, shapes: dict[str, Shape]) -> tuple[Any, Callable[..., Any]]:
        fields = [(field_name, shape.hint) for field_name, shape in shapes.items()]
        flags = {flag: self._random.random() < 0.3 for flag in ("frozen", "forbid_unknown_fields")}
        rename = self._random.choice((None, "camel"))
        kind = msgspec.defstruct(name, fields, tag=not self._goes_wild(), rename=rename, **flags)
        return kind, lambda kind, parts: kind(**parts)

    def _pydantic(self, name: str, shapes: dict[str, Shape]) -> tuple[Any, Callable[..., Any]]:
        pick = self._random.choice
        config: dict[str, Any] = pick(
            [
                {},
                {"alias_generator": to_camel},
                {"extra": "forbid", "frozen": True},
                {"ser_json_bytes": "base64", "val_json_bytes": "base64"},
                {"ser_json_bytes": "hex", "val_json_bytes": "hex", "ser_json_timedelta": "float"},
            ]
        )
        if self._goes_wild(0.2):
            config = pick(
                [{"ser_json_bytes": "base64"}, {"ser_json_temporal": "milliseconds"}, {"strict": True}]
            )
        fields: dict[str, Any] = {}
        for field_name, shape in shapes.items():
            alias = f"{field_name}Alias"
            options: dict[str, Any] = pick(
                [
                    {},
                    {},
                    {"alias": alias},
                    {"alias": alias, "validation_alias": AliasChoices(alias, "former")},
                ]
            )
            if self._goes_wild(0.15):
                other = pick(list(shapes))
                options = pick(
                    [{"exclude": True}, {"serialization_alias": alias}, {"validation_alias": other}]
                )
                options["default_factory"] = _fix(shape)
            fields[field_name] = (shape.hint, Field(**options))
        kind = pydantic.create_model(name, __config__=pydantic.ConfigDict(**config), **fields)
        return kind, _create_pydantic

    def _subclass(self, kind: Any) -> Any:
        name = f"{kind.__name__}Child"
        if dataclasses.is_dataclass(kind):
            is_frozen = kind.__dataclass_params__.frozen
            return dataclasses.make_dataclass(name, [("own", int, 7)], bases=(kind,), frozen=is_frozen)
        if issubclass(kind, msgspec.Struct):
            return msgspec.defstruct(name, [("own", int, 7)], bases=(kind,))
        return pydantic.create_model(name, __base__=kind, own=(int, 7))


def _fix(shape: Shape) -> Callable[[], Any]:
    """Return a constant default. A random one could be right by chance when the value is stored."""
    value = shape.make()
    return lambda: value


def _create_dataclass(kind: Any, parts: dict[str, Any]) -> Any:
    late = {field.name for field in dataclasses.fields(kind) if not field.init}
    return kind(**{name: part for name, part in parts.items() if name not in late})


def _create_pydantic(kind: Any, parts: dict[str, Any]) -> Any:
    # Like an assignment, this skips validation.
    return kind.model_construct().model_copy(update=parts)
