"""``scripts/bench workloads``: application workloads against this checkout, an older build and etcd."""
