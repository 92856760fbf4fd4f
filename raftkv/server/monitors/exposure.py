"""The warning about a node that is exposed to the network without TLS or authentication."""

from raftkv.base.logs import get_logger
from raftkv.config import Config

logger = get_logger(__name__)


def warn_if_exposed(config: Config, *, requires_credentials: bool) -> None:
    """Log a warning if the node listens on a non-loopback address without TLS or without authentication.

    ``requires_credentials`` is whether clients must authenticate. ``--insecure`` suppresses the warning.
    """
    requires_credentials = requires_credentials or config.client_cert_auth
    options = {"listen": config.listen, "peer_listen": config.peer_listen, "grpc_listen": config.grpc_listen}
    addresses = {name: address for name, address in options.items() if address is not None}
    is_loopback_only = all(address.is_loopback for address in addresses.values())
    if is_loopback_only or config.insecure or (config.has_tls and requires_credentials):
        return
    if config.has_tls:
        risk = "NO CREDENTIALS REQUIRED: every client that can connect"
    elif requires_credentials:
        risk = "NOT ENCRYPTED: everyone on the network"
    else:
        risk = "NOT ENCRYPTED, AND NO CREDENTIALS REQUIRED: everyone on the network"
    missing = [] if config.has_tls else ["--tls-cert, --tls-key and --tls-ca"]
    if not requires_credentials:
        missing.append("--root-token-file or --client-cert-auth" if config.has_tls else "--root-token-file")
    logger.warning(
        f"{risk} can read and change all data. Set {', and '.join(missing)}, or --insecure to accept this",
        **{name: str(address) for name, address in addresses.items()},
    )
