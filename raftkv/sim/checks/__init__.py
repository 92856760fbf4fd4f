"""The invariants of a simulation, and the independent model that predicts every result."""
