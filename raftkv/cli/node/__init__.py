"""Commands that run nodes, and inspect their files."""
