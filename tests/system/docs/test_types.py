"""Tests that the documentation's examples pass ``mypy --strict`` and that typical mistakes fail it.

A block that begins with a docstring is a program. The other blocks of a page continue each other. Each line
keeps its number, so an error names the line of the page. Blocks with a title are copies of ``examples/``.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

from tools.harness.pages import DOCS, ROOT

# The internals pages quote raftkv's source, which mypy already checks.
PAGES = [ROOT / "README.md", *(page for page in DOCS.rglob("*.md") if page.parent.name != "internals")]

# Declarations of the names that each page introduces in its prose.
CLIENT = "import raftkv; client: raftkv.Client"
PREAMBLES = {
    "history": CLIENT,
    "partitions": "from typing import Any; consumers: dict[int, Any]; Consumer: Any",
    "queues": CLIENT,
    "security": "import raftkv",
    "transactions": CLIENT,
    "watches": CLIENT,
}

# With --strict, an "ignore" that isn't needed is an error. So each line that has one must be rejected.
TYPE_ASSERTIONS = """
import dataclasses
from typing import TypedDict, assert_type

import msgspec
import pydantic

import raftkv
import raftkv.backup


class Limits(TypedDict):
    workers: int


@dataclasses.dataclass
class Data: ...
class Struct(msgspec.Struct): ...
class Model(pydantic.BaseModel): ...


def typed(client: raftkv.Client, tx: raftkv.Transaction, item: raftkv.Item, dead: raftkv.DeadLetter) -> None:
    client.put("k", Data())
    client.put("k", Data)  # type: ignore[arg-type]
    tx.put("k", Struct())
    tx.enqueue("q", Model())
    assert_type(client.update("k", lambda item: Model()), Model)
    assert_type(item.json(dict[str, Data]), dict[str, Data])
    assert_type(dead.json(Struct), Struct)


def blocking(client: raftkv.Client, config: raftkv.Config, event: raftkv.Event, limits: Limits) -> None:
    client.get("k", consistency="stale")
    client.get("k", consistency="stael")  # type: ignore[arg-type]
    client.scan("k", consistency="stael")  # type: ignore[arg-type]
    raftkv.backup.save(client, "file", consistency="stael")  # type: ignore[arg-type]
    client.schedule("s", "@daily", print, missed="none")  # type: ignore[arg-type]
    raftkv.Permission(("raed",), prefix="")  # type: ignore[arg-type]
    dataclasses.replace(config, consensus="rafts")  # type: ignore[arg-type]
    print(event.kind == "deleted")  # type: ignore[comparison-overlap]
    client.put("k", limits)
    client.put("k", [1, 2])
    client.put("k", 1)  # type: ignore[arg-type]
    assert_type(client.view("").value("k"), bytes | None)
    assert_type(client.view("").value("k", b""), bytes)
    assert_type(client.get_many(["k"]), dict[str, raftkv.Item])
    assert_type(client.transact(lambda transaction: transaction.get("k")), raftkv.Item | None)
    assert_type(client.update("k", lambda item: item.text if item else ""), str)
    client.update("k", lambda item: 1)  # type: ignore[type-var]
    assert_type(client.transact(lambda transaction: transaction.scan("k")), list[raftkv.Item])
    client.update("k", lambda item: raftkv.UNCHANGED if item else "new")
    assert_type(client.queue("q").get().json(list[Limits]), list[Limits])
    assert_type(client.queue("q").get(), raftkv.Job)
    assert_type(client.queue("q").get(wait=1), raftkv.Job | None)


async def asynchronous(client: raftkv.AsyncClient) -> None:
    await client.get("k", consistency="stael")  # type: ignore[arg-type]
    assert_type(client.view("").value("k", b""), bytes)
    assert_type(await client.transact(lambda transaction: transaction.get("k")), raftkv.Item | None)
    assert_type(await client.update("k", lambda item: item.text if item else ""), str)
    assert_type(await client.queue("q").get(), raftkv.AsyncJob)
    assert_type(await client.queue("q").get(wait=1), raftkv.AsyncJob | None)
"""

SETTINGS = """
[mypy]
strict = True

# These frameworks have no types, so their decorators have none either.
[mypy-apscheduler.*,celery.*,django.*,gevent.*]
ignore_missing_imports = True
[mypy-celery_app]
disallow_untyped_decorators = False
[mypy-raftkv.contrib.django.*]
follow_imports = silent
"""


def extract_modules(page: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and source of each module built from the page's code blocks."""
    text = page.read_text(encoding="utf-8")
    name = re.sub(r"\W", "_", f"{page.parent.name}_{page.stem}")
    joined = ""
    # In the Python reference, ``py`` marks the generated signatures, which aren't programs.
    language = "python" if page.parent.name == "python" else "py(?:thon)?"
    for block in re.finditer(rf"```{language}\n(.*?)```", text, re.DOTALL):
        before = text.count("\n", 0, block.start(1))
        code = dedent(block[1])
        if code.startswith('"""'):
            yield f"page_{name}_{before}", "\n" * before + code
        else:
            joined += "\n" * (before - joined.count("\n")) + code
    if joined:
        yield f"page_{name}", PREAMBLES.get(page.stem, "") + joined


def test_strict_mypy_accepts_doc_examples_and_rejects_api_misuse(tmp_path: Path) -> None:
    modules = dict(module for page in PAGES for module in extract_modules(page))
    assert len(modules) > 15

    # The embedding guide says to save its first example under this name.
    modules["accounts"] = modules.pop("page_guide_embedding")
    for name, text in (modules | {"type_assertions": TYPE_ASSERTIONS}).items():
        (tmp_path / f"{name}.py").write_text(text, encoding="utf-8")
    (tmp_path / "mypy.ini").write_text(SETTINGS)
    files = [*tmp_path.glob("*.py"), *(ROOT / "examples").glob("*.py"), *ROOT.glob("examples/recipes/*.py")]
    options = ["--config-file", tmp_path / "mypy.ini", "--cache-dir", ROOT / ".mypy_cache" / "docs"]
    result = subprocess.run(
        [sys.executable, "-m", "mypy", *options, *files],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
