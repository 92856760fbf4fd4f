"""Whether this is the compiled build: see ``setup.py``."""

from importlib.util import find_spec

IS_COMPILED = find_spec("raftkv.hot__mypyc") is not None
