"""An operator runs documented commands in any order, while clients work: a model-based test.

``commands`` has the operator's steps, ``model`` what the stores must contain after them, and ``clients``
compares that with what real nodes answer. See docs/internals/nemesis.md.
"""
