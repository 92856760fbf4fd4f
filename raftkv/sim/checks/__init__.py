"""The simulator's invariant checkers, and the independent reference model that predicts every result."""
