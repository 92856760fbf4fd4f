"""History simulation: runs with archives and wall clocks that test history reads, rollbacks and purges."""
