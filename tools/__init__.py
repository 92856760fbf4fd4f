"""Programs for developers: benchmarks, the nemesis, end-to-end tests and mutants. ``scripts/`` runs them."""
