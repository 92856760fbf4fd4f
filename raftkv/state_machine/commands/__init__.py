"""The commands stored in the log, and their results. Their encoding is private to this package."""
