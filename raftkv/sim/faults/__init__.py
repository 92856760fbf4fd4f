"""The faults of a simulation: which a seed has, and how each is injected."""
