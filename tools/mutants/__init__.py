"""Mutants: safeguards taken out one at a time, which the simulator has to notice
(``docs/internals/mutants.md``).
"""
