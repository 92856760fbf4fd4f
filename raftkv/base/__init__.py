"""Small utilities that are shared by at least two packages. None of them depends on a running node."""
