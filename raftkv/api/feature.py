"""``Feature`` declares what a package of ``features/`` adds to a node's client port.

The API knows no feature by name: ``server/`` passes them to ``RestServer``.
"""

from collections.abc import Callable
from dataclasses import dataclass

from raftkv.api.extension import ApiExtension, ClientPortContext
from raftkv.api.http.routes import OpenApiTag, RouteTable
from raftkv.api.stats.metric_families import MetricsCollector


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Feature:
    """Everything that a feature adds to a node."""

    route_tables: tuple[RouteTable, ...]
    # The headings of these routes in ``/openapi.json``, except those that the core has.
    openapi_tags: tuple[OpenApiTag, ...] = ()
    # Returns the feature's part of ``/metrics``.
    collect_metrics: MetricsCollector | None = None
    # Creates a second API on the client port. Only one feature may have one.
    create_extension: Callable[[ClientPortContext], ApiExtension] | None = None
