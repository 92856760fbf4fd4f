"""REST over ``database.Database``. The table of calls is in README.md; errors are RFC 9457 documents."""

from raftkv.api.http.audit import AuditLog
from raftkv.api.http.limits import ApiLimits
from raftkv.api.server import RestServer

__all__ = ["ApiLimits", "AuditLog", "RestServer"]
