"""The commands in the log and their results. Only this package knows how they are encoded."""
