"""``scripts/bench workloads``: what applications send, to this checkout, an older build and etcd."""
