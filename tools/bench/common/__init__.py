"""What benchmarks and end-to-end tests share: clusters, load, measurements and reports."""
