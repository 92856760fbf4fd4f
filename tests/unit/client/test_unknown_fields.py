"""Tests that ``transact`` and ``update`` keep the stored fields that a class doesn't know."""

import json
import pickle
import random
from collections.abc import Iterable
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, TypedDict

import msgspec
import pytest
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    RootModel,
    computed_field,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel

from raftkv.client.transact.merge.key_readings import KeyReadings
from raftkv.client.values.json_values import decode_json


@dataclass
class Line:
    n: int


@dataclass
class Row:
    id: int
    n: int = 0


@dataclass
class Cart:
    a: Line | None = None
    b: Line | None = None
    named: dict[int, Line] = field(default_factory=dict)


@dataclass
class Board:
    todo: list[Row]
    done: list[Row]
    owner: Row | None = None


@dataclass
class Parcel:
    kg: float
    n: int


class Limits(TypedDict):
    rate: int


class Created(msgspec.Struct, tag=True, rename="camel", omit_defaults=True):
    user_id: int
    note: str = ""


class Point(msgspec.Struct, array_like=True):
    x: int


class Member(BaseModel):
    town: str
    password: str = Field("", exclude=True)


class Paid(BaseModel):
    kind: Literal["paid"] = "paid"


class Refunded(BaseModel):
    kind: Literal["refunded"] = "refunded"


class Payment(BaseModel):
    state: Paid | Refunded


class Renamed(BaseModel):
    home: Line = Field(validation_alias=AliasChoices("home", "addr"))
    code: str = Field("", alias="zipCode", validation_alias=AliasChoices("zipCode", "zip"))


class Migrated(BaseModel):
    full_name: str

    @model_validator(mode="before")
    @classmethod
    def migrate(cls, data):
        return {**data, "full_name": data["name"]} if "name" in data else data


class Flattened(BaseModel):
    name: str = Field(validation_alias=AliasPath("user", "name"))


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    name: str


class Square(BaseModel):
    side: int

    @computed_field
    def area(self) -> int:
        return self.side**2


class Ranking(BaseModel):
    rows: list[Row]

    @field_validator("rows")
    @classmethod
    def sort(cls, rows):
        return sorted((row for row in rows if row.n >= 0), key=lambda row: row.n)


class Lines(RootModel[list[Line]]):
    pass


@dataclass
class Visit:
    at: datetime


@dataclass
class Step:
    n: int
    name: str


@dataclass
class Box:
    spare_rows: list[Row]


class Shipment(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    box: Box


class Price(BaseModel):
    net: Decimal
    tax: Decimal


class Stream(BaseModel):
    numbers: Iterable[int]


def validated(kind, function):
    return Annotated[kind, AfterValidator(function)]


def edit_spare_row(shipment):
    shipment.box.spare_rows[0].n = 5
    return shipment


async def change(client, stored, kind, function):
    """Update a key through a class, and return its JSON. Both have single quotes, for brevity."""
    await client.put("k", stored.replace("'", '"'))
    await client.update("k", lambda item: function(item.json(kind)))
    return (await client.get("k")).text.replace('"', "'")


def copy_with(**fields):
    return lambda model: model.model_copy(update=fields)


def edit_in_place(lines):
    lines[1].n = 5
    return lines[::-1]


LINES = "[{'n':1,'x':1},{'n':2,'x':2}]"
TWINS = "[{'n':1,'x':1},{'n':1,'x':2}]"
CART = "{'a':{'n':1,'x':1},'b':{'n':2},'named':{'1':{'n':1,'x':3},'2':{'n':2,'x':4}}}"
BOARD = "{'todo':[{'id':1,'x':1}],'done':[],'owner':{'id':7,'x':7}}"
MEMBER = "{'x':1,'town':'a','password':'p'}"

KEPT = {
    "numbers": ("{'x':[1.10,1E+400,-0],'n':1}", Line, lambda _: Line(2), "{'n':2,'x':[1.10,1E+400,-0]}"),
    "unchanged number": ("{'kg':1.10,'n':1}", Parcel, lambda old: replace(old, n=2), "{'kg':1.10,'n':2}"),
    "changed number": ("{'kg':1.10,'n':1}", Parcel, lambda old: replace(old, kg=2.5), "{'kg':2.5,'n':1}"),
    "nested": (CART, Cart, lambda _: Cart(Line(3)), "{'a':{'n':3,'x':1},'b':null,'named':{}}"),
    "swapped": (CART, Cart, lambda old: Cart(old.b, old.a), "{'a':{'n':2},'b':{'n':1,'x':1},'named':{}}"),
    "removed entry": (
        CART,
        Cart,
        lambda _: Cart(named={1: Line(3)}),
        "{'a':null,'b':null,'named':{'1':{'n':3,'x':3}}}",
    ),
    "dict of models": (
        "{'a':{'n':1,'x':1},'b':{'n':1}}",
        dict[str, Line],
        lambda _: {"a": Line(2)},
        "{'a':{'n':2,'x':1}}",
    ),
    "converted keys": (
        "{'01':{'n':1,'x':1},'02':{'n':2,'x':2}}",
        RootModel[dict[int, Line]],
        copy_with(root={1: Line(3)}),
        "{'1':{'n':3,'x':1}}",
    ),
    "tuple": (LINES, tuple[Line, ...], list, LINES),
    "typed dict": ("{'rate':1,'x':1}", Limits, lambda _: {"rate": 2}, "{'rate':2,'x':1}"),
    "edited in place": (LINES, list[Line], edit_in_place, "[{'n':5,'x':2},{'n':1,'x':1}]"),
    "appended": (LINES, list[Line], lambda old: [*old, Line(3)], "[{'n':1,'x':1},{'n':2,'x':2},{'n':3}]"),
    "unchanged copy": (LINES, list[Line], lambda old: deepcopy(old)[1:], "[{'n':2,'x':2}]"),
    "copied twins": (TWINS, list[Line], deepcopy, TWINS),
    "root model": (LINES, Lines, lambda old: Lines(old.root[1:]), "[{'n':2,'x':2}]"),
    "same id": (
        "[{'id':1,'x':1}]",
        list[Row],
        lambda _: [Row(2), Row(1, 5)],
        "[{'id':2,'n':0},{'id':1,'n':5,'x':1}]",
    ),
    "other id": ("[{'id':1,'x':1}]", list[Row], lambda _: [Row(2)], "[{'id':2,'n':0}]"),
    "moved by id": (
        BOARD,
        Board,
        lambda _: Board([], [Row(1, 5)], Row(8)),
        "{'todo':[],'done':[{'id':1,'n':5,'x':1}],'owner':{'id':8,'n':0}}",
    ),
    "sorted by a validator": (
        "{'rows':[{'id':3,'n':-1,'x':3},{'id':1,'n':9,'x':1},{'id':2,'n':5,'x':2}]}",
        Ranking,
        lambda old: old,
        "{'rows':[{'id':2,'n':5,'x':2},{'id':1,'n':9,'x':1}]}",
    ),
    "sorted and respelled": (
        "[{'at':'2020-01-02T00:00:00+00:00','x':2},{'at':'2020-01-01T00:00:00+00:00','x':1}]",
        validated(list[Visit], lambda visits: sorted(visits, key=lambda visit: visit.at)),
        list,
        "[{'at':'2020-01-01T00:00:00Z','x':1},{'at':'2020-01-02T00:00:00Z','x':2}]",
    ),
    "sorted by a nested value": (
        "[{'a':{'n':2,'x':2}},{'a':{'n':1,'x':1}}]",
        validated(list[dict[str, Line]], lambda carts: sorted(carts, key=lambda cart: cart["a"].n)),
        list,
        "[{'a':{'n':1,'x':1}},{'a':{'n':2,'x':2}}]",
    ),
    "numbered by a validator": (
        "[{'n':1,'name':'a','x':1},{'n':0,'name':'b','x':2}]",
        validated(list[Step], lambda steps: [Step(n, step.name) for n, step in enumerate(steps)]),
        list,
        "[{'n':0,'name':'a','x':1},{'n':1,'name':'b','x':2}]",
    ),
    "added by a validator": (
        "[{'n':1,'x':1}]",
        validated(list[Line], lambda lines: lines if Line(0) in lines else [Line(0), *lines]),
        list,
        "[{'n':0},{'n':1,'x':1}]",
    ),
    "wrapped by a validator": (
        "{'n':1,'x':1}",
        Annotated[list[Line], BeforeValidator(lambda data: [data] if isinstance(data, dict) else data)],
        list,
        "[{'n':1,'x':1}]",
    ),
    "made of a dict by a validator": (
        "{'a':1}",
        Annotated[list[Line], BeforeValidator(lambda data: [{"n": data["a"]}] if "a" in data else data)],
        list,
        "[{'n':1}]",
    ),
    "converted and sorted keys": (
        "{'B':{'n':2,'x':2},'A':{'n':1,'x':1}}",
        validated(dict[str, Line], lambda lines: {name.lower(): lines[name] for name in sorted(lines)}),
        dict,
        "{'a':{'n':1,'x':1},'b':{'n':2,'x':2}}",
    ),
    "dataclass with a model's aliases": (
        "{'box':{'spareRows':[{'id':1,'x':1}]}}",
        Shipment,
        edit_spare_row,
        "{'box':{'spareRows':[{'id':1,'n':5,'x':1}]}}",
    ),
    "decimals": ("{'net':1.10,'tax':0.10}", Price, copy_with(tax=Decimal(1)), "{'net':1.10,'tax':'1'}"),
    "iterator": ("{'numbers':[1,2]}", Stream, lambda old: {"sum": sum(old.numbers)}, "{'sum':3}"),
    "nothing to lose": ("[{'n': 1}]", list[Line], lambda _: [Line(2)], "[{'n':2}]"),
    "another class": ("{'n':1,'x':1}", Line, lambda _: Row(1), "{'id':1,'n':0}"),
    "a dict": ("{'n':1,'x':1}", Line, vars, "{'n':1}"),
    "a list of dicts": (LINES, list[Line], lambda _: [{"n": 1}], "[{'n':1}]"),
    "another nested class": (
        "{'state':{'kind':'refunded','x':1}}",
        Payment,
        copy_with(state=Paid()),
        "{'state':{'kind':'paid'}}",
    ),
    "legacy aliases": (
        "{'addr':{'n':1,'x':2},'zip':'1','x':1}",
        Renamed,
        copy_with(code="2"),
        "{'home':{'n':1,'x':2},'zipCode':'2','x':1}",
    ),
    "migration": ("{'name':'A','x':1}", Migrated, copy_with(full_name="B"), "{'full_name':'B','x':1}"),
    "omitted default": (
        "{'userId':1,'note':'a','x':1}",
        Created,
        lambda _: Created(1),
        "{'type':'Created','userId':1,'x':1}",
    ),
    "array": ("[1,'new']", Point, lambda _: Point(2), "[2,'new']"),
    "removed extra": ("{'x':1,'name':'a'}", Open, lambda _: Open(name="b"), "{'name':'b'}"),
    "computed": ("{'side':2,'area':4,'x':1}", Square, copy_with(side=3), "{'side':3,'x':1}"),
    "excluded": (MEMBER, Member, copy_with(town="b"), "{'town':'b','password':'p','x':1}"),
    "cleared excluded": (MEMBER, Member, copy_with(password=""), "{'town':'a','x':1}"),
}

REFUSED = {
    "changed copy": (
        LINES,
        list[Line],
        lambda old: [old[0], replace(old[1], n=3)],
        "'1' may be a changed copy",
    ),
    "changed and moved": (LINES, list[Line], lambda old: [old[1], replace(old[0], n=3)], "changed copy"),
    "one of two twins": (TWINS, list[Line], lambda _: [Line(1)], "changed copy"),
    "ambiguous id": ("[{'id':1,'x':1},{'id':1,'x':2}]", list[Row], lambda _: [Row(1, 5)], "changed copy"),
    "changed excluded": (MEMBER, Member, copy_with(password="q"), "'password' would be read back"),
    "partly read": ("{'user':{'name':'a','x':1}}", Flattened, copy_with(name="b"), "only partly know"),
    "unwritable": (
        "{'kg':'NaN','n':1,'x':1}",
        RootModel[Parcel],
        lambda _: RootModel[Parcel](Parcel(1, 1)),
        "can't write",
    ),
}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", KEPT)
async def test_update_keeps_unknown_fields(client, name):
    stored, kind, function, expected = KEPT[name]
    assert await change(client, stored, kind, function) == expected


@pytest.mark.parametrize("name", REFUSED)
async def test_update_is_refused_instead_of_guessing(client, name):
    stored, kind, function, message = REFUSED[name]
    with pytest.raises(ValueError, match=message):
        await change(client, stored, kind, function)
    assert (await client.get("k")).version == 1


async def test_transaction_keeps_unknown_fields_until_it_replaces_the_value(client):
    async def write(tx):
        for item in await tx.scan(""):
            line = item.json(Line)
            if item.key == "deleted":
                tx.delete(item.key)
            if item.key == "replaced":
                tx.put(item.key, {"n": 0})
            tx.put(item.key, line)
            tx.put(item.key, replace(line, n=2))
        line = (await tx.get("kept")).json(Line)
        tx.put("kept", replace(line, n=line.n + 1))
        tx.put("other", line)

    for key in ("deleted", "kept", "replaced"):
        await client.put(key, {"n": 1, "x": 1})
    await client.transact(write)
    stored = [item.text async for item in client.scan("")]
    assert stored == ['{"n":2}', '{"n":3,"x":1}', '{"n":2}', '{"n":2}']


async def test_other_readings_of_the_key_change_nothing(client):
    def edit(item):
        lines = item.json(list[Line])
        item.json(list[Line]), item.json(), item.json(list[dict])
        lines[0].n = 5
        return [*lines, Line(3)]

    await client.put("k", LINES.replace("'", '"'))
    await client.update("k", edit)
    assert (await client.get("k")).json() == [{"n": 5, "x": 1}, {"n": 2, "x": 2}, {"n": 3}]


@pytest.mark.parametrize("kind", [None, dict[str, Any]])
async def test_dict_drops_a_field_although_the_key_was_also_read_as_a_typed_dict(client, kind):
    def migrate(item):
        document = item.json(kind)
        if item.json(Limits)["rate"]:
            del document["old"]
        return document

    await client.put("k", {"rate": 1, "old": 1, "x": 1})
    await client.update("k", migrate)
    assert (await client.get("k")).json() == {"rate": 1, "x": 1}


async def test_typed_dict_keeps_a_field_although_the_key_was_also_read_as_a_dict(client):
    await client.put("k", {"rate": 1, "x": 1})
    await client.update("k", lambda item: item.json(Limits) | {"rate": len(item.json())})
    assert (await client.get("k")).json() == {"rate": 2, "x": 1}


async def test_item_of_a_transaction_is_an_ordinary_item(client):
    await client.put("k", {"n": 1, "x": 1})
    item = await client.transact(lambda tx: tx.get("k"))
    assert item.json(Line) == Line(1)
    assert item == pickle.loads(pickle.dumps(item)) == await client.get("k")


@dataclass
class Task:
    """An older release of a class. ``mark`` names the object, and the newer release repeats it in ``new``."""

    id: int | None
    mark: int
    n: int = 0
    child: Task | None = None
    items: list[Task] = field(default_factory=list)
    named: dict[str, Task] = field(default_factory=dict)


def draw_document(rng, marks, *, has_ids, depth=0):
    mark = next(marks)

    def draw(count):
        count = rng.randrange(count) if depth < 2 else 0
        return [draw_document(rng, marks, has_ids=has_ids, depth=depth + 1) for _ in range(count)]

    return {
        "new": mark,
        "id": mark if has_ids else None,
        "mark": mark,
        "child": next(iter(draw(2)), None),
        "items": draw(4),
        "named": {str(index): each for index, each in enumerate(draw(3))},
    }


def draw_edit(rng, task, marks, *, has_ids):
    """Change a task at random, in place or in a copy, and return it."""

    def edit(each):
        return draw_edit(rng, each, marks, has_ids=has_ids)

    task = rng.choices([lambda each: each, replace, deepcopy], [4, 1, 1])[0](task)
    task.n += rng.random() < 0.3
    task.child = edit(task.child) if task.child and rng.random() < 0.8 else None
    task.named = {name: edit(each) for name, each in task.named.items() if rng.random() < 0.8}
    task.items = [edit(each) for each in task.items if rng.random() < 0.8]
    if rng.random() < 0.3:
        mark = -next(marks)
        task.items.append(Task(mark if has_ids else None, mark))
    rng.shuffle(task.items)
    return task


def list_objects(document):
    yield document
    for part in filter(None, [document["child"], *document["items"], *document["named"].values()]):
        yield from list_objects(part)


@pytest.mark.slow
@pytest.mark.parametrize("has_ids", [True, False])
def test_random_edits_keep_each_field_in_its_own_object_or_are_refused(has_ids):
    stored_count = 0
    for seed in range(100):
        rng, marks = random.Random(seed), iter(range(1, 10**6))
        data = json.dumps(draw_document(rng, marks, has_ids=has_ids)).encode()
        readings = KeyReadings()
        readings.add(data, Task, task := decode_json(data, Task))
        task = draw_edit(rng, task, marks, has_ids=has_ids)
        try:
            merged = readings.encode(task)
        except ValueError:
            continue
        stored_count += 1
        assert decode_json(merged, Task) == task, seed
        for each in list_objects(json.loads(merged)):
            assert each.get("new") == (each["mark"] if each["mark"] > 0 else None), seed
    assert stored_count in ([100] if has_ids else range(10, 100))


@pytest.mark.parametrize(
    ("data", "needs_merge"),
    [
        (b'{ "n": 1, "\\u006bg": 1.5 }', False),
        (b'{"kg": 1.50, "n": 1}', True),
        (b'{"kg":1.5,"n":1,"x":0}', True),
    ],
)
def test_only_a_read_that_skips_or_respells_something_needs_a_merge(data, needs_merge):
    assert KeyReadings().add(data, Parcel, decode_json(data, Parcel)) is needs_merge


def test_elements_with_different_names_each_keep_their_own_fields():
    data = b'[{"id":1,"n":0,"a":1},{"id":2,"n":0,"a":2},{"id":3,"n":0,"b":3},{"id":4,"n":0}]'
    rows, readings = decode_json(data, list[Row]), KeyReadings()
    readings.add(data, list[Row], rows)
    assert json.loads(readings.encode(rows[::-1])) == json.loads(data)[::-1]


def test_list_of_decimals_keeps_its_numbers_although_it_is_written_as_text():
    data = b'{"prices":[1.10,2]}'

    @dataclass
    class Prices:
        prices: list[Decimal]

    value, readings = decode_json(data, Prices), KeyReadings()
    readings.add(data, Prices, value)
    assert readings.encode(value) == data
