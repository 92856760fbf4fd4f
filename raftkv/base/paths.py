"""Paths as people write them where no shell interprets them: in config files, variables and programs."""

import os
import re
from itertools import takewhile
from pathlib import Path

EMPTY_PATH = "the path is empty, perhaps from an unset variable. For the current directory, write '.'"

_QUOTED = re.compile("[\"'\u201c\u201e\u2018].*[\"'\u201c\u201d\u2019]", re.DOTALL)
_VARIABLE = re.compile(r"\$[A-Za-z_]\w*|\$\{\w+\}|%\w+%")


def expand_path(path: str | os.PathLike[str]) -> str:
    """Return ``path`` with a leading ``~`` or ``~user`` expanded. Expanding the result changes nothing.

    Raises ``ValueError`` if the path is empty or ambiguous, or doesn't exist and is evidently a mistake.
    """
    text = os.fspath(path)
    if not text:
        raise ValueError(EMPTY_PATH)
    if mistake := _find_mistake(text):
        raise ValueError(f"the path {text!r} {mistake}")
    if text.startswith("~"):
        return _expand_tilde(text)
    # ``Path`` would turn "./~/kv" into "~/kv".
    return str(Path(text).absolute()) if str(Path(text)).startswith("~") else text


def _find_mistake(text: str) -> str | None:
    """Say what is wrong with a new path. What exists is accepted under any name, as it may hold data."""
    path = Path(text)
    if "\r" in text or "\n" in text:
        new_parts = takewhile(lambda part: not os.path.lexists(part), (path, *path.parents))
        if any("\r" in part.name or "\n" in part.name for part in new_parts):
            return "has a carriage return or a line break. Save the file that sets it with Unix line endings"
    if _QUOTED.fullmatch(text):
        mistake = "has quotes around it, which would be part of its name. Remove them"
    elif text != text.strip(" \t"):
        mistake = "begins or ends with a space. Remove it"
    elif path.parts and _VARIABLE.fullmatch(path.parts[0]):
        mistake = "begins with a variable, which isn't expanded. Give the full path, or begin it with ~/"
    else:
        return None
    return None if os.path.lexists(text) else mistake


def _expand_tilde(text: str) -> str:
    expanded = os.path.expanduser(text)  # noqa: PTH111 - Path raises for a name such as "~draft.json"
    exists_literally = os.path.lexists(text)
    if expanded == text:
        if not exists_literally and (text == "~" or len(Path(text).parts) > 1):
            raise ValueError(f"the home directory in the path {text!r} is unknown. Give the full path")
    elif exists_literally:
        literal = Path(text).absolute()
        raise ValueError(
            f"{text} means {expanded}, but {literal} exists, too, and may hold your data. "
            "Nothing was changed. Give the full path of the one to use, or move the second to the first"
        )
    return expanded
