"""Tests of etcd's API. Most of them compare raftkv with etcd itself."""
