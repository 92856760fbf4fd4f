"""Compares generated settings classes that read a .env file with those that read its synced keys."""

import json
import random
from enum import Enum
from pathlib import Path
from typing import Any

import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field, create_model
from pydantic_settings import BaseSettings

from raftkv import Item
from raftkv.cli.data.sync_sources.reading import read_sync_source
from raftkv.settings import RaftkvSettingsSource
from raftkv.settings.fields import list_input_names


class Level(Enum):
    LOW = "low"
    HIGH = "high"


class Pool(BaseModel):
    size: int = 0
    max_age: int = 0


# For each field: its type, its default, and the texts of its variables by what follows its name.
FIELDS: dict[str, tuple[Any, Any, dict[str, list[str]]]] = {
    "debug": (bool, False, {"": ["true", "1"]}),
    "port": (int, 0, {"": ["1", "2", "3"]}),
    "name": (str | None, "default", {"": ["a", "b", "", "none"]}),
    "shop_name": (str, "default", {"": ["c", "d"]}),
    "anything": (Any, None, {"": ["true", "[1]"]}),
    "level": (Level, Level.LOW, {"": ["high", "high", "HIGH"]}),
    "tags": (list[str], [], {"": ['["a"]', '["b"]']}),
    "limits": (dict[str, int], {}, {"": ['{"A":1}'], "eu": ["2"]}),
    "pool": (Pool, Pool(), {"": ['{"size":1}'], "size": ["2"], "max_age": ["3"]}),
}
OPTIONS: dict[str, list[Any]] = {
    "env_nested_delimiter": [None, "__", "__", "_"],
    "env_nested_max_split": [None, 1],
    "env_prefix_target": ["variable", "variable", "alias", "all"],
    "case_sensitive": [False, False, True],
    "env_ignore_empty": [False, True],
    "env_parse_none_str": [None, "none"],
    "env_parse_enums": [False, True],
    "populate_by_name": [False, True],
    "extra": ["ignore", "ignore", "allow"],
}


class Generator:
    """Generates nested classes, and ``lines`` for them and for other programs. A seed repeats both."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._input_names: set[str] = set()
        self._lines: dict[str, str] = {}

    @property
    def lines(self) -> list[str]:
        """Without the keys that are spelled exactly like a field, which set it only in the store."""
        lines = {
            name.lower(): f"{name}={text}"
            for name, text in self._lines.items()
            if name not in self._input_names
        }
        # In the order of the keys, which decides between two extras of one name.
        return sorted(lines.values(), key=lambda line: line.partition("=")[0])

    def generate_class(self, prefixes: list[str]) -> type[BaseSettings]:
        rng, (prefix, *inner_prefixes) = self._rng, prefixes
        config = {option: rng.choice(values) for option, values in OPTIONS.items()}
        delimiter = config["env_nested_delimiter"] or "__"
        fields: dict[str, Any] = {}
        for name in rng.sample(list(FIELDS), 4):
            annotation, default, texts = FIELDS[name]
            alias = f"{name}_{len(prefixes)}"
            path = AliasPath(alias, "x")
            aliases = [None, None, None, alias, AliasChoices(alias, f"{alias}b")]
            if config["env_prefix_target"] == "variable":
                aliases += [alias.upper(), path]
            chosen = rng.choice(aliases)
            fields[name] = (annotation, Field(default, validation_alias=chosen))
            self._input_names |= {name, alias, f"{alias}b"}
            for _ in range(3):
                part, stem = rng.choice(list(texts)), rng.choice([name, name, alias, f"{alias}b"])
                text = rng.choice(texts[part])
                if chosen is path and stem == alias:
                    self._add_line(
                        "", alias, json.dumps({"x": {"size": 9} if part else text}, separators=(",", ":"))
                    )
                else:
                    self._add_line(rng.choice([prefix, prefix, ""]), stem + (part and delimiter + part), text)
        if inner_prefixes:
            fields["inner"] = self._generate_nested_field(self.generate_class(inner_prefixes))
            if rng.random() < 0.3:
                self._add_line(prefix, f"inner{delimiter}port", "7")
        return create_model(
            "Generated",
            __base__=BaseSettings,
            __cls_kwargs__={"env_prefix": prefix, "env_file": ".env", **config},
            **fields,
        )

    def _generate_nested_field(self, cls: type[BaseSettings]) -> tuple[Any, Any]:
        arguments: dict[str, Any] = {}
        if "port" in cls.model_fields and cls.model_fields["port"].validation_alias is None:
            arguments["port"] = 8
        match self._rng.randrange(5):
            case 0:
                return cls | None, None
            case 1:
                return cls, cls(**arguments)
            case 2:
                return cls, Field(default_factory=lambda: cls(**arguments))
        return cls, Field(default_factory=cls)

    def _add_line(self, prefix: str, name: str, text: str) -> None:
        self._lines[self._rng.choice([(prefix + name).upper(), prefix + name])] = text


def dump(settings: BaseModel) -> dict[str, Any]:
    """Return the fields and extras. Like any untyped key, an extra with the text "true" may be a boolean."""
    fields = type(settings).model_fields
    # No argument of a class can give it an extra that is named like one of its fields.
    taken = {alias.lower() for name in fields for alias in [name, *list_input_names(type(settings), name)]}
    extras = {
        name: str(value).lower()
        for name, value in (settings.model_extra or {}).items()
        if name.lower() not in taken
    }
    values = {name: vars(settings)[name] for name in fields}
    return extras | {
        name: dump(value) if isinstance(value, BaseModel) else value for name, value in values.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n, marks=pytest.mark.deep) for n in range(150, 900, 150))]
)
def test_synced_file_sets_what_pydantic_settings_reads_from_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: int
) -> None:
    monkeypatch.chdir(tmp_path)
    file, compared = Path(".env"), 0
    for seed in range(first, first + 150):
        prefixes = ["SHOP_", "PG_", "tls_"][: 1 + seed % 3]
        file.unlink(missing_ok=True)
        generator = Generator(seed)
        model = generator.generate_class(prefixes)
        file.write_text("\n".join(generator.lines), encoding="utf-8")
        keys = {
            f"c/{name.decode()}": Item(f"c/{name.decode()}", setting.value, 1, 1, 1)
            for name, setting in read_sync_source(file).items()
        }
        try:
            # Defaults read the file when their class is defined.
            expected = Generator(seed).generate_class(prefixes)()
        except ValueError:
            continue
        file.unlink()
        actual = model(**RaftkvSettingsSource(model, keys, "c/")())
        assert dump(actual) == dump(expected), (seed, generator.lines)
        compared += 1
    assert compared > 75
