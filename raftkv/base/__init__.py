"""Small modules that at least two packages need. None of them knows a running node."""
