"""Handlers for gRPC health checks: https://github.com/grpc/grpc/blob/master/doc/health-checking.md

As in etcd, the only service name is "", which means the whole node. Its health doesn't depend on a quorum.
"""

from raftkv.features.etcd.api.calls import EtcdCall, rpc_method
from raftkv.features.etcd.api.status import SERVER_STOPPED, GrpcError, StatusCode
from raftkv.features.etcd.formats.messages import Fields, Message

_MAX_WATCHES = 100


@rpc_method("grpc.health.v1.Health.Check", is_read=True, allows_anonymous=True, is_probe=True)
async def check_health(call: EtcdCall, request: Message) -> Fields:
    if request.service:
        raise GrpcError(StatusCode.NOT_FOUND, "unknown service")
    node = call.context.node_interface
    return {"status": "NOT_SERVING" if node.stopping or node.fence_reason else "SERVING"}


@rpc_method("grpc.health.v1.Health.Watch", is_read=True, allows_anonymous=True, is_probe=True)
async def watch_health(call: EtcdCall, request: Message) -> None:
    """Stream the node's health status.

    Health watches need no credentials, so they have a separate limit and can't use up the users' streams.
    """
    context = call.context
    if context.health_watch_count >= min(_MAX_WATCHES, context.limits.max_connections // 10):
        # After UNIMPLEMENTED, clients keep using the connection without health checks. Any other code would
        # make them avoid it.
        raise GrpcError(StatusCode.UNIMPLEMENTED, "raftkv: this node has too many health watches: use Check")
    context.health_watch_count += 1
    try:
        await call.send(
            {"status": "SERVICE_UNKNOWN"} if request.service else await check_health(call, request)
        )
        await context.draining.wait()
        await call.send({"status": "NOT_SERVING"})
        raise GrpcError(StatusCode.UNAVAILABLE, SERVER_STOPPED)
    finally:
        context.health_watch_count -= 1
