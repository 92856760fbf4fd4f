"""gRPC's health checks: https://github.com/grpc/grpc/blob/master/doc/health-checking.md

As in etcd, the only service is "", the whole node, and its health doesn't depend on a quorum.
"""

from __future__ import annotations

from raftkv.etcd.api.calls import EtcdCall, rpc_method
from raftkv.etcd.api.status import SERVER_STOPPED, GrpcError, StatusCode
from raftkv.etcd.formats.messages import Fields, Message

_MAX_WATCHES = 100


@rpc_method("grpc.health.v1.Health.Check", is_read=True, allows_anonymous=True, is_probe=True)
async def check_health(call: EtcdCall, request: Message) -> Fields:
    if request.service:
        raise GrpcError(StatusCode.NOT_FOUND, "unknown service")
    return {"status": "NOT_SERVING" if call.context.service.stopping else "SERVING"}


@rpc_method("grpc.health.v1.Health.Watch", is_read=True, allows_anonymous=True, is_probe=True)
async def watch_health(call: EtcdCall, request: Message) -> None:
    """Streams the node's health.

    These watches need no credentials, so they have a limit of their own, and take no streams from users.
    """
    context = call.context
    if context.health_watch_count >= min(_MAX_WATCHES, context.limits.max_connections // 10):
        # NB: after this code, clients use the connection without checks. After any other, they avoid it.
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
