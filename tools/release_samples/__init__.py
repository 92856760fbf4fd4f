"""Samples of stored formats, which ``tools/release_files.py`` writes and the fast tests read."""
