"""Code that the tools share with the tests: clusters of processes, load, faults and sample data."""
