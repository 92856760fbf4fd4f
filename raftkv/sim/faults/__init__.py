"""Fault injection for the simulator: selecting the faults of a seed, and injecting each kind."""
