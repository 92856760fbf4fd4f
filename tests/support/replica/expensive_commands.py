"""Helpers for proposing expensive commands to a cluster of replicas."""

from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL
from tests.support.replica.harness import ReplicaCluster, ReplicaServer
from tools.harness.encoded import encode_batch_command, encode_increment, encode_level

INCREMENTS = 200  # 5,600 steps, so two such commands exceed the work budget of one entry


def make_upgraded_cluster(size: int = 3) -> ReplicaCluster:
    cluster = ReplicaCluster(size)
    propose(cluster.elect(), "level", encode_level(FEATURE_LEVEL))
    cluster.settle()
    return cluster


def propose(server: ReplicaServer, ticket: object, command: bytes, timeout_ms: float = 5_000) -> None:
    server.replica.writes.enqueue(command, ticket, server.cluster.now_ms + timeout_ms)


def encode_expensive_command() -> bytes:
    return encode_batch_command([encode_increment(b"n", 1)] * INCREMENTS)
