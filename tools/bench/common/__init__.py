"""Code shared by benchmarks and end-to-end tests: clusters, load, measurements and reports."""
