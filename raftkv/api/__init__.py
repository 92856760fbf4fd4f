"""REST over ``database.Database``. The table of calls is in README.md; errors are RFC 9457 documents."""

from raftkv.api.audit import AuditLog
from raftkv.api.limits import ApiLimits
from raftkv.api.server import RestServer

__all__ = ["ApiLimits", "AuditLog", "RestServer"]
