"""Throughput and latency of PUT and GET: alone, or compared with etcd or an older build."""
