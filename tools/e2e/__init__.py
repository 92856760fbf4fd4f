"""The end-to-end tests that ``scripts/e2e`` runs. They take minutes, or need other programs."""
