"""Small utilities for the other packages. None of them depends on a running node."""
