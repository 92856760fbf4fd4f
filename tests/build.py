"""Which build of raftkv is tested: see ``scripts/compiled``."""

from raftkv.consensus import node

IS_COMPILED = not node.__file__.endswith(".py")
