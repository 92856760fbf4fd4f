"""Throughput and latency of bare PUT and GET requests."""
