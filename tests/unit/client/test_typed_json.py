"""Tests that ``json(T)`` obeys all of ``T``, or raises."""

import json
from collections import Counter
from dataclasses import asdict, dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, PositiveInt, StringConstraints
from pydantic.alias_generators import to_camel

from raftkv import Item
from raftkv.client.encoding import encode_value
from tests.support.client.healthy_models import Article, Created, Money, Paid, Photo, Signed, Tree, Wrapper

type Many[T] = list[T]
type Nested = int | list[Nested]


def read(document: object, kind: Any) -> Any:
    return Item("k", json.dumps(document).encode(), 1, 1, 1).json(kind)


def store_and_read(value: Any, kind: Any) -> Any:
    return Item("k", encode_value(value), 1, 1, 1).json(kind)


def list_places(hint: Any) -> dict[str, tuple[Any, Any]]:
    """Return types that contain ``hint``, each with a document in which "X" stands for its value."""
    type Alias = hint
    plain = make_dataclass("Plain", [("n", hint)])
    struct = msgspec.defstruct("Struct", [("n", hint)])
    late = make_dataclass("Late", [("n", hint), ("id", int, field(init=False, default=0))])

    class Pair(NamedTuple):
        n: hint

    class Document(TypedDict):
        n: hint

    class Child(Wrapper[hint]):
        pass

    return {
        "alone": (hint, "X"),
        "alias": (Alias, "X"),
        "new type": (NewType("Count", hint), "X"),
        "generic alias": (Many[hint], ["X"]),
        "dict": (dict[str, hint | None], {"a": None, "b": "X"}),
        "typed dict": (Document, {"n": "X"}),
        "dataclass": (plain, {"n": "X"}),
        "dataclass with a late field": (late, {"n": "X"}),
        "generic dataclass": (Signed[hint], {"body": "X"}),
        "struct": (struct, {"n": "X"}),
        "structs": (dict[str, list[struct | None]], {"a": [None, {"n": "X"}]}),
        "generic struct": (Wrapper[Wrapper[Alias]], {"body": {"body": "X"}}),
        "subclass of a generic struct": (Child, {"body": "X"}),
        "tuples in a struct": (Wrapper[tuple[int, Pair]], {"body": [-1, ["X"]]}),
        "typed dict in a struct": (Wrapper[Many[Document | None]], {"body": [{"n": "X"}]}),
        "beside a pydantic model": (tuple[Paid, hint], [{}, "X"]),
        "in a union with a pydantic model": (plain | Photo, {"n": "X"}),
    }


@pytest.mark.mostly_slow
@pytest.mark.parametrize("place", list_places(int))
@pytest.mark.parametrize(
    "hint", [PositiveInt, Annotated[int, Field(gt=0)], Annotated[int, msgspec.Meta(gt=0)]]
)
def test_constraint_of_either_library_is_obeyed_anywhere(hint: Any, place: str) -> None:
    kind, document = list_places(hint)[place]
    valid, invalid = (json.loads(json.dumps(document).replace('"X"', number)) for number in ("75", "-75"))
    assert "75" in repr(read(valid, kind))
    with pytest.raises(ValueError, match=r"greater than 0|>= 1|doesn't satisfy"):
        read(invalid, kind)


@pydantic.dataclasses.dataclass
class Attachment:
    data: bytes


@pytest.mark.parametrize("sibling", [int, PositiveInt, Annotated[int, msgspec.Meta(gt=0)]])
@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Attachment, Attachment(b"abcd")),
        (pydantic.SkipValidation[date], date(2026, 1, 1)),
        (Decimal, Decimal("Infinity")),
        (dict[Literal[1, 2], int], {1: 1}),
        (datetime, datetime(2026, 1, 1, tzinfo=UTC)),
    ],
)
def test_constraint_on_one_field_does_not_change_how_others_are_read(
    hint: Any, value: object, sibling: Any
) -> None:
    kind = make_dataclass("Order", [("part", hint), ("count", sibling)])
    assert repr(store_and_read(kind(value, 1), kind).part) == repr(value)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("place", ["typed dict", "dataclass", "generic dataclass", "struct"])
@pytest.mark.parametrize(
    ("hint", "unchanged", "changed"),
    [
        (Annotated[str, StringConstraints(to_lower=True)], '"a"', '"A"'),
        (Annotated[int, pydantic.AfterValidator(lambda number: number * 2)], "0", "2"),
        (Annotated[list[int], pydantic.AfterValidator(sorted)], "[1, 2]", "[2, 1]"),
        (pydantic.Base64Str, '""', '"YWJjZA=="'),
    ],
)
def test_validator_that_would_change_a_stored_value_raises(
    hint: Any, unchanged: str, changed: str, place: str
) -> None:
    kind, document = list_places(hint)[place]
    valid, invalid = (json.loads(json.dumps(document).replace('"X"', text)) for text in (unchanged, changed))
    assert json.loads(encode_value(read(valid, kind))) == valid
    with pytest.raises(ValueError, match=r"its field '(n|body)' can't be read"):
        read(invalid, kind)


@pytest.mark.parametrize(
    ("hint", "valid", "invalid"),
    [
        (int, 900, True),
        (int, 900, 900.0),
        (int, 900, "900"),
        (datetime, "2030-01-02T00:00:00Z", 20300102),
        (Decimal, 1.5, True),
    ],
)
@pytest.mark.parametrize(
    ("sibling", "stored"),
    [
        (PositiveInt, 1),
        (Annotated[str, pydantic.AfterValidator(str.strip)], "a"),
        (Annotated[set[str], pydantic.BeforeValidator(str.split)], "a b"),
        (pydantic.AwareDatetime, 1_900_000_000),
        (Counter[str], {"a": 1}),
    ],
)
def test_annotation_of_one_field_does_not_make_others_lax(
    sibling: Any, stored: object, hint: Any, valid: object, invalid: object
) -> None:
    kind = make_dataclass("Order", [("price", hint), ("other", sibling)])
    assert read({"price": valid, "other": stored}, kind).price == msgspec.convert(valid, hint)
    with pytest.raises(ValueError, match=r"(?i)price|decimal"):
        read({"price": invalid, "other": stored}, kind)


def test_field_is_not_lax_because_a_validated_one_has_its_name() -> None:
    words = Annotated[list[str], pydantic.BeforeValidator(str.split)]
    inner = make_dataclass("Inner", [("name", int)])
    order = make_dataclass("Order", [("name", words), ("inner", inner), ("counts", dict[str, int])])
    valid = {"name": "a b", "inner": {"name": 1}, "counts": {"name": 2}}
    assert read({"inner": valid}, dict[str, order]) == {"inner": order(["a", "b"], inner(1), {"name": 2})}
    for name in ("inner", "counts"):
        with pytest.raises(ValueError, match=rf"its field '{name}\.name' can't be read"):
            read(valid | {name: {"name": True}}, order)


def test_validator_outside_of_all_classes_changes_the_value() -> None:
    assert read(["YWJjZA=="], list[pydantic.Base64Str]) == ["abcd"]


def test_validator_outside_of_all_classes_raises_if_pydantic_may_misread_their_fields() -> None:
    mail = make_dataclass("Mail", [("part", Attachment)])
    kind = Annotated[list[mail], pydantic.AfterValidator(lambda mails: mails[:1])]
    value = mail(Attachment(b"abcd"))
    assert store_and_read([value], kind) == [value]
    with pytest.raises(ValueError, match=r"its field 'part\.data' can't be read"):
        store_and_read([value, value], kind)


def test_validator_outside_of_all_classes_does_not_let_those_within_change_a_field() -> None:
    lower = Annotated[str, StringConstraints(to_lower=True)]
    kind = dict[lower, Signed[lower]]
    assert read({"X": {"body": "abc"}}, kind) == {"x": Signed("abc")}
    with pytest.raises(ValueError, match="its field 'body' can't be read"):
        read({"X": {"body": "ABC"}}, kind)


@pydantic.dataclasses.dataclass
class Event:
    at: datetime
    name: Annotated[str, StringConstraints(to_lower=True)] = ""


def test_pydantic_dataclass_in_a_union_is_read_unless_its_data_would_change() -> None:
    event = Event(datetime(2030, 1, 2, tzinfo=UTC), "sale")
    assert store_and_read(Signed(event), Signed[Event] | Money) == Signed(event)
    other_spelling = {"body": {"at": "2030-01-02T00:00:00+00:00", "name": "SALE", "unknown": 1}}
    assert read(other_spelling, Signed[Event] | Money) == Signed(event)

    # It is pydantic that writes this one, because no plain dataclass contains it.
    attachment = Attachment(b"abcd")
    mail = make_dataclass("Mail", [("body", Attachment)])
    assert store_and_read(attachment, Attachment | mail) == attachment
    for kind in (mail, Signed[Attachment]):
        with pytest.raises(ValueError, match=r"its field 'body\.data' can't be read"):
            store_and_read(mail(attachment), Attachment | kind)


def test_union_reads_forms_that_its_classes_could_not_write_back() -> None:
    @dataclass
    class Post:
        tags: list[str]

        @pydantic.field_validator("tags", mode="before")
        @classmethod
        def split(cls, text: str) -> list[str]:
            return text.split(",")

    login = pydantic.create_model("Login", name=str, password=(str, Field(exclude=True)))
    assert read({"tags": "a,b"}, Post | Money) == Post(["a", "b"])
    assert read({"name": "a", "password": "b"}, login | Signed[Event]).password == "b"


def test_nested_pydantic_dataclass_does_not_make_other_fields_lax() -> None:
    kind = make_dataclass("Order", [("id", int), ("event", Event), ("counts", Counter[str])])
    document = {"id": 7, "event": {"at": 1_900_000_000}, "counts": {}}
    assert read(document, kind).event.at.year == 2030
    with pytest.raises(ValueError, match="its field 'id' can't be read"):
        read(document | {"id": "007"}, kind)


def test_validator_in_a_decorator_is_not_applied_to_what_it_has_never_seen() -> None:
    @dataclass
    class Price:
        cents: int

        @pydantic.field_validator("cents")
        @classmethod
        def convert(cls, euros: int) -> int:
            return euros * 100

    assert store_and_read(Price(0), Price | Article) == Price(0)
    with pytest.raises(ValueError, match="its field 'cents' can't be read"):
        store_and_read(Price(5), Price | Article)


@pytest.mark.parametrize("library", [make_dataclass, msgspec.defstruct])
@pytest.mark.parametrize(
    ("hint", "valid", "invalid"),
    [
        (PositiveInt | Literal[-1], [-1, 5], 0),
        (Annotated[str, Field(min_length=3)] | Literal[""], ["", "abc"], "a"),
    ],
)
def test_value_must_satisfy_one_member_of_a_union(
    library: Any, hint: Any, valid: list[object], invalid: object
) -> None:
    kind = library("Order", [("part", hint)])
    assert [store_and_read(kind(part), kind).part for part in valid] == valid
    with pytest.raises(ValueError, match="its field 'part' can't be read"):
        read({"part": invalid}, kind)


def test_constraint_of_a_union_member_counts_only_for_that_member() -> None:
    class Credit(TypedDict):
        kind: Literal["credit"]
        cents: Annotated[int, msgspec.Meta(gt=0)]

    class Debit(TypedDict):
        kind: Literal["debit"]
        cents: Annotated[int, msgspec.Meta(lt=0)]

    numbers = list[Annotated[int, msgspec.Meta(gt=0)]] | list[str]
    for kind, valid, invalid in [
        (Credit | Debit, {"kind": "debit", "cents": -1}, {"kind": "debit", "cents": 1}),
        (numbers, ["a"], [-1]),
    ]:
        assert read(valid, kind) == valid
        with pytest.raises(ValueError, match="doesn't satisfy"):
            read(invalid, kind)


def test_default_is_checked_only_if_it_is_stored() -> None:
    class Draft(msgspec.Struct, rename="camel"):
        side_note: Annotated[str, Field(min_length=1)] = ""
        tags: Annotated[list[str], Field(min_length=1)] = []
        rank: Annotated[int | msgspec.UnsetType, Field(gt=0)] = msgspec.UNSET

    @dataclass
    class Sketch:
        sideNote: Annotated[str, Field(min_length=1)] = ""
        tags: Annotated[list[str], Field(min_length=1)] = field(default_factory=list)
        id: UUID = field(default_factory=uuid4)

    assert read([{}, {"sideNote": "a"}], list[Draft]) == [Draft(), Draft("a")]
    assert [sketch.sideNote for sketch in read([{}, {"sideNote": "a"}], list[Sketch])] == ["", "a"]
    for kind in (Draft, Sketch):
        for stored in ({"sideNote": ""}, {"tags": []}):
            with pytest.raises(ValueError, match="doesn't satisfy"):
                read([{}, stored], list[kind])


@pytest.mark.parametrize(
    ("hint", "default", "stored"),
    [
        (Annotated[tuple[str, ...], Field(min_length=1)], (), []),
        (Annotated[Decimal, Field(gt=0)], Decimal(0), "0.00"),
        (Annotated[timedelta, Field(gt=timedelta())], timedelta(), "PT0S"),
        (Annotated[bytes, Field(min_length=1)], b"", ""),
        (PositiveInt, 0, 0),
    ],
)
def test_stored_default_is_checked_in_any_spelling(hint: Any, default: Any, stored: object) -> None:
    kind = msgspec.defstruct("Order", [("part", hint, default)])
    assert read({}, kind).part == default
    as_array = msgspec.defstruct("Order", [("part", hint, default)], array_like=True)
    for document, struct in [({"part": stored}, kind), ([stored], as_array)]:
        with pytest.raises(ValueError, match="doesn't satisfy"):
            read(document, struct)


class File(TypedDict):
    name: Annotated[str, msgspec.Meta(min_length=1)]


class Folder(File):
    children: NotRequired[list[Folder | File]]


def test_deep_tree_of_unions_is_checked_without_exponential_work() -> None:
    valid, invalid = {"name": "a"}, {"name": ""}
    for _ in range(40):
        valid, invalid = ({"name": "a", "children": [child]} for child in (valid, invalid))
    assert read(valid, Folder | File) == valid
    with pytest.raises(ValueError, match="doesn't satisfy"):
        read(invalid, Folder | File)


def test_base_class_in_a_union_does_not_hide_the_constraints_of_its_subclass() -> None:
    base = make_dataclass("Base", [("id", int)])
    child = make_dataclass("Child", [("count", Annotated[int, msgspec.Meta(gt=0)])], bases=(base,))
    for kind in (base | child, child | base):
        assert read({"id": 1, "count": 1}, kind) == child(1, 1)
        with pytest.raises(ValueError, match="its field 'count' can't be read"):
            read({"id": 1, "count": 0}, kind)


def test_validator_in_a_struct_may_expect_the_stored_form() -> None:
    kind = Wrapper[Annotated[date, pydantic.BeforeValidator(date.fromisoformat)]]
    assert read({"body": "2030-01-02"}, kind).body == date(2030, 1, 2)
    with pytest.raises(ValueError, match="doesn't satisfy"):
        read({"body": 5}, Wrapper[Annotated[int, pydantic.BeforeValidator(str.strip)]])


def test_dataclass_reads_a_form_that_only_its_validator_describes() -> None:
    tags = Annotated[list[str], pydantic.BeforeValidator(str.split)]
    assert read({"body": "a b"}, Signed[tags]).body == ["a", "b"]


@pytest.mark.parametrize("has_equality", [True, False])
@pytest.mark.parametrize(
    ("hint", "default"),
    [(Annotated[int, Field(alias="n", gt=0)], 1), (int, Field(default=1, alias="n", gt=0))],
)
def test_options_of_a_field_in_a_dataclass_are_never_ignored(
    hint: Any, default: Any, has_equality: bool
) -> None:
    declared = [
        ("id", PositiveInt),
        ("count", hint, field(default=default)),
        ("key", UUID, field(default_factory=uuid4)),
    ]
    kind = make_dataclass("Order", declared, eq=has_equality)
    assert store_and_read(kind(1, 5), kind).count == 5
    assert read({"id": 1, "count": 5}, kind).count == 5
    with pytest.raises(ValueError, match="greater than 0"):
        read({"id": 1, "count": 0}, kind)
    with pytest.raises(ValueError, match="Make its class a pydantic model"):
        read({"id": 1, "n": 5}, kind)


def nest(inner: Any, outer: str) -> Any:
    """Return a class whose field ``body`` is a list of ``inner``. Each needs another reader."""
    body = ("body", list[inner])
    return {
        "dataclass": lambda: make_dataclass("Outer", [body]),
        "annotated": lambda: make_dataclass("Outer", [body, ("id", PositiveInt, 1)]),
        "late": lambda: make_dataclass("Outer", [body, ("id", int, field(init=False, default=1))]),
        "struct": lambda: msgspec.defstruct("Outer", [body]),
    }[outer]()


in_each_outer_class = pytest.mark.parametrize("outer", ["dataclass", "annotated", "late", "struct"])
with_each_decorator = pytest.mark.parametrize(
    "decorate",
    [dataclass, dataclass(slots=True, frozen=True), pydantic.dataclasses.dataclass],
    ids=["plain", "frozen", "pydantic"],
)


@in_each_outer_class
@with_each_decorator
def test_missing_field_gets_the_default_of_its_field_function(decorate: Any, outer: str) -> None:
    @decorate
    class Post:
        tags: list[str] = Field(default_factory=list)
        likes: int = Field(default=5)

    first, second, full = read({"body": [{}, {}, {"tags": ["a"], "likes": 1}]}, nest(Post, outer)).body
    assert (first.tags, first.likes, full.tags, full.likes) == ([], 5, ["a"], 1)
    assert first.tags is not second.tags


@in_each_outer_class
@with_each_decorator
def test_missing_field_raises_if_its_default_cannot_be_filled_in(decorate: Any, outer: str) -> None:
    @decorate
    class Required:
        tags: list[str] = Field(description="has no default")

    @decorate
    class Computed:
        tags: list[str] = Field(default_factory=list)

        def __post_init__(self) -> None:
            pass

    for kind in (Required, Computed):
        assert read({"body": [{"tags": []}]}, nest(kind, outer)).body[0].tags == []
        with pytest.raises(ValueError, match=r"'body\.tags' can't be read: it is missing"):
            read({"body": [{}]}, nest(kind, outer))


@in_each_outer_class
@pytest.mark.parametrize("decorate", [dataclass, pydantic.dataclasses.dataclass])
def test_mutable_default_is_not_shared_and_its_changes_are_stored(decorate: Any, outer: str) -> None:
    @decorate
    class User:
        roles: list[str] = Field(default=[])

    kind = nest(User, outer)
    value = read({"body": [{}, {}]}, kind)
    value.body[0].roles.append("admin")
    assert [user.roles for user in store_and_read(value, kind).body] == [["admin"], []]
    assert read({"body": [{}]}, kind).body[0].roles == []


def test_default_is_not_filled_in_after_hashing_or_without_its_validation() -> None:
    tag = make_dataclass("Tag", [("weight", int, Field(default=1))], frozen=True)
    price = make_dataclass("Price", [("amount", Decimal, Field(default="9.99", validate_default=True))])
    assert read([{"weight": 2}], frozenset[tag]) == {tag(2)}
    for kind in (frozenset[tag], list[price]):
        with pytest.raises(ValueError, match="only pydantic can set its default"):
            read([{}], kind)
    with pytest.raises(ValueError, match="Make its class a pydantic model"):
        read([1, {}], tuple[PositiveInt, price])


def test_stored_field_keeps_its_value_if_post_init_reorders_its_models() -> None:
    @dataclass
    class Node:
        rank: int = Field(default=0, alias="Rank")

    @dataclass
    class Root:
        children: list[Node]
        first: Node | None = None

        def __post_init__(self) -> None:
            self.children.reverse()
            self.first = self.children[0]

    root = read({"children": [{}, {"rank": 2}], "Rank": 9}, Root)
    assert [child.rank for child in root.children] == [2, 0]


@in_each_outer_class
@with_each_decorator
@pytest.mark.parametrize("alias", ["isAdmin", pydantic.AliasChoices("root", pydantic.AliasPath("isAdmin"))])
def test_field_under_its_alias_is_never_read_as_its_default(decorate: Any, outer: str, alias: Any) -> None:
    @decorate
    class Annotation:
        is_admin: Annotated[bool, Field(validation_alias=alias)] = False

    @decorate
    class Default:
        is_admin: bool = Field(default=False, validation_alias=alias)

    @pydantic.with_config(alias_generator=to_camel)
    @dataclass
    class Generated:
        is_admin: bool = False

    users = [{"is_admin": True, "unknown": 1}, {"is_admin": False}, {}]
    for kind in (nest(Annotation, outer), nest(Default, outer), nest(Generated, outer)):
        assert [user.is_admin for user in read({"body": users}, kind).body] == [True, False, False]
        with pytest.raises(ValueError, match=r"'body\.isAdmin' can't be read: that is an alias"):
            read({"body": [*users, {"isAdmin": True}]}, kind)


def test_other_elements_do_not_hide_a_field_that_the_libraries_read_differently() -> None:
    class User(TypedDict):
        admin: NotRequired[Annotated[bool, Field(alias="isAdmin")]]

    assert read([{"admin": True}, {}], list[User]) == [{"admin": True}, {}]
    with pytest.raises(ValueError, match="read it differently"):
        read([{"admin": True}, {"isAdmin": True}], list[User])


def test_alias_counts_only_in_an_object_of_its_class() -> None:
    inner = make_dataclass("Inner", [("n", int, Field(default=0, alias="body"))])
    group = TypedDict("group", {"one": inner})  # noqa: UP013 - a local annotation
    declared = [("body", inner), ("by_day", dict[datetime, inner]), ("group", group)]
    kind = msgspec.defstruct("Outer", declared, rename="camel")
    day = "2030-01-02T00:00:00+00:00"

    def build(body: object, of_day: object, one: object) -> object:
        return {"body": body, "byDay": {day: of_day}, "group": {"other": {"body": 9}, "one": one}}

    value = read(build({"n": 1, "body": 1}, {"removed": {"body": 2}}, {}), kind)
    assert value == kind(inner(1), {datetime.fromisoformat(day): inner(0)}, {"one": inner(0)})
    aliased = {"body": 1}
    for document in (build(aliased, {}, {}), build({}, aliased, {}), build({}, {}, aliased)):
        with pytest.raises(ValueError, match=r"\.body' can't be read: that is an alias"):
            read(document, kind)
    with pytest.raises(ValueError, match="that is an alias"):
        Item("k", rb'{"b\u006fdy": 1}', 1, 1, 1).json(inner)


def test_alias_is_read_like_the_type_that_it_names() -> None:
    type Content = Photo | Tree

    assert store_and_read([Tree("a")], list[Content]) == [Tree("a")]
    assert read([1, [2]], Nested) == [1, [2]]


def test_first_class_of_a_union_wins_whatever_was_read_before() -> None:
    first, second = (pydantic.create_model(name, n=(int, 0)) for name in "AB")
    assert [type(read({}, kind)) for kind in (first | second, second | first)] == [first, second]


def test_annotation_need_not_be_hashable() -> None:
    assert read(5, Annotated[int, {"unit": "s"}]) == 5


class Note(BaseModel):
    text: bytes


def test_each_class_reads_bytes_as_it_wrote_them() -> None:
    for body in (Note(text=b"abcd"), Photo(data=b"\xff\xd8")):
        signed = Signed(body, b"abcd")
        for kind in (Signed[type(body)], Signed[Note | Photo], Signed[type(body)] | Money):
            assert store_and_read(signed, kind) == signed
    assert read(["abcd", {"text": "abcd"}], tuple[bytes, Note]) == (b"abcd", Note(text=b"abcd"))


@pytest.mark.parametrize(
    ("config", "hint", "stored", "advice"),
    [
        ({"ser_json_bytes": "base64"}, bytes, "YWJj", "val_json_bytes"),
        ({"ser_json_bytes": "hex"}, bytes, "616263", "val_json_bytes"),
        ({"ser_json_temporal": "milliseconds"}, timedelta, 90000.0, "needs a validator"),
    ],
)
def test_form_that_a_class_writes_but_would_misread_raises(
    config: Any, hint: Any, stored: object, advice: str
) -> None:
    model = pydantic.create_model("Model", __config__=config, part=(hint | None, None))
    assert read({"part": None}, model) == model()
    for kind, document in [(model, {"part": stored}), (Wrapper[model], {"body": {"part": stored}})]:
        with pytest.raises(ValueError, match=f"its field 'part' can't be read: .*{advice}"):
            read(document, kind)


def test_class_that_reads_its_own_form_of_a_duration_is_obeyed() -> None:
    class Timer(BaseModel, ser_json_temporal="milliseconds"):
        length: Annotated[
            timedelta, pydantic.BeforeValidator(lambda ms: ms if isinstance(ms, timedelta) else ms / 1000)
        ]

    timer = Timer(length=timedelta(seconds=90))
    assert store_and_read(timer, Signed[Timer] | Timer) == timer


@dataclass
class Ticket:
    seat: int
    id: int = field(init=False, default=0)


@pydantic.with_config(str_max_length=100)
@dataclass
class Configured:
    data: bytes


def test_field_that_pydantic_would_misread_in_a_union_raises() -> None:
    ticket = Ticket(1)
    assert store_and_read(ticket, Ticket | Money) == ticket
    assert store_and_read(Article("Hello"), Article | Money) == Article("Hello")
    ticket.id = 5
    for value, name in [(ticket, "id"), (Configured(b"abcd"), "data")]:
        assert store_and_read(value, type(value)) == value
        with pytest.raises(ValueError, match=f"its field '{name}' can't be read"):
            store_and_read(value, type(value) | Money)


@pytest.mark.parametrize(
    ("default", "stored"), [(["a", "b"], ["a"]), (["a"], []), ({"a": 1, "b": 2}, {"a": 1})]
)
def test_late_field_that_has_lost_elements_does_not_get_them_back(default: Any, stored: object) -> None:
    late = field(init=False, default_factory=default.copy)
    kind = make_dataclass("Order", [("id", int), ("tags", type(default), late)])
    assert read({"id": 1, "tags": default}, kind | Money).tags == default
    with pytest.raises(ValueError, match="its field 'tags' can't be read"):
        read({"id": 1, "tags": stored}, kind | Money)


def test_ordinary_field_may_have_the_name_of_a_late_one_in_another_class() -> None:
    identity = make_dataclass("Identity", [("number", int), ("version", int, 0)])
    order = make_dataclass("Order", [("id", identity)])
    assert read({"id": {"number": 1}}, Ticket | order) == order(identity(1))


def test_misread_late_field_raises_even_if_a_validator_replaces_its_model() -> None:
    kind = Annotated[Ticket | Money, pydantic.AfterValidator(asdict)]
    assert read({"seat": 1, "id": 0}, kind) == {"seat": 1, "id": 0}
    with pytest.raises(ValueError, match="its field 'id' can't be read"):
        read({"seat": 1, "id": 5}, kind)


def test_type_that_no_library_can_read_raises_type_error() -> None:
    with pytest.raises(TypeError, match=r"JSON can't be read as .*Created \| .*Paid"):
        read({}, Created | Paid)
