from tests.support.api.fixtures import client, groups, log_lines, node, with_and_without_tls

__all__ = ["client", "groups", "log_lines", "node", "with_and_without_tls"]
