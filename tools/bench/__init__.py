"""The benchmarks that ``scripts/bench`` runs, and unit tests of their calculations."""
