"""Runs with archives and wall clocks, in which clients read the past, roll keys back and purge them."""
