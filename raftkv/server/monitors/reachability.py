"""The warnings about addresses that a node gives to others, but doesn't listen on.

Only IP addresses are compared, and nothing is resolved or probed. Another address or port of the same kind is
no mistake, because NAT and containers need that.
"""

from ipaddress import IPv4Address, IPv6Address, ip_address

from raftkv.base.addresses import Address
from raftkv.base.logs import get_logger
from raftkv.config import Config

logger = get_logger(__name__)


def warn_if_unreachable(config: Config) -> None:
    """Log a warning for each listen address that can't serve the host of this node's member address."""
    member_ip = _parse_ip(config.peer_host)
    if member_ip is None:
        return
    if reason := _find_mismatch(config.peer_listen, member_ip):
        logger.warning(
            f"Other nodes can't reach this node without a proxy, because --peer-listen {reason}: "
            f"set it to [::]:{config.peer_listen.port}, or to this machine's address",
            peer_listen=str(config.peer_listen),
            peer_address=config.peer_address,
        )
    # The default URL for clients has the member's host only if ``listen`` is a wildcard address.
    if (
        config.listen.is_anywhere
        and not config.advertise
        and (reason := _find_mismatch(config.listen, member_ip))
    ):
        logger.warning(
            f"Clients can't reach this node's URL without a proxy, because --listen {reason}: "
            f"set it to [::]:{config.listen.port}, or set --advertise",
            listen=str(config.listen),
            url=config.client_url,
        )


def _find_mismatch(listen: Address, member_ip: IPv4Address | IPv6Address) -> str:
    """Return why ``listen`` can't serve ``member_ip``, as the rest of a sentence, or "" if it may."""
    if listen.is_loopback and not member_ip.is_loopback:
        return "is a loopback address"
    listen_ip = _parse_ip(listen.host)
    if listen_ip is None or listen_ip.version == member_ip.version:
        return ""
    # ``TcpAcceptor`` serves IPv4 on [::], too.
    is_dual_stack = listen_ip.version == 6 and listen_ip.is_unspecified
    return "" if is_dual_stack else f"doesn't accept IPv{member_ip.version}"


def _parse_ip(host: str) -> IPv4Address | IPv6Address | None:
    """Return the address that connections to ``host`` use, or None for a name."""
    try:
        # The OS reads "0" as 0.0.0.0.
        ip = ip_address(0 if host == "0" else host)
    except ValueError:
        return None
    return (ip.ipv4_mapped or ip) if isinstance(ip, IPv6Address) else ip
