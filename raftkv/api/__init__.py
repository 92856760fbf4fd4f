"""REST over ``database.Database``. docs/reference/rest.md lists the calls and describes the errors."""

from raftkv.api.http.audit import AuditLog
from raftkv.api.http.limits import ApiLimits
from raftkv.api.server import RestServer

__all__ = ["ApiLimits", "AuditLog", "RestServer"]
