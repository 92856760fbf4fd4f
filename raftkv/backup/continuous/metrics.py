"""Prometheus metrics and the readiness probe for continuous backups. See docs/reference/metrics.md."""

import socket
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from http.server import ThreadingHTTPServer
from urllib.parse import urlsplit

from prometheus_client import CollectorRegistry, Counter, Gauge, MetricsHandler
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from raftkv.backup.errors import translate_os_errors
from raftkv.base.addresses import Address
from raftkv.base.threads import run_in_daemon_thread


class _LagCollector(Collector):
    """A collector for the backup lag gauge.

    The gauge has a ``group`` label only if the store is sharded among several groups (clusters).
    """

    def __init__(self, get_lags_s: Callable[[], Mapping[str, float]]) -> None:
        self._get_lags_s = get_lags_s

    def collect(self) -> Iterator[GaugeMetricFamily]:
        gauge = GaugeMetricFamily("raftkv_backup_lag_seconds", "Age of the newest restore point.")
        lags_s = self._get_lags_s()
        for group, lag_s in lags_s.items():
            gauge.add_sample(gauge.name, {"group": group} if len(lags_s) > 1 else {}, lag_s)
        yield gauge


class BackupMetrics:
    """The metrics of one backup process, and an HTTP server for them."""

    def __init__(
        self,
        get_lags_s: Callable[[], Mapping[str, float]] = dict,
        is_ready: Callable[[], bool] = lambda: False,
    ) -> None:
        """Register the metrics.

        ``get_lags_s`` returns the backup lag by group name; the default, ``dict``, returns no groups.
        ``is_ready`` returns whether recent writes can be restored. Both may be called from any thread.
        """
        self.registry = CollectorRegistry()
        self.registry.register(_LagCollector(get_lags_s))
        self._is_ready = is_ready
        ready_gauge = Gauge(
            "raftkv_backup_ready", "1 if recent writes can be restored.", registry=self.registry
        )
        ready_gauge.set_function(is_ready)
        self.failures = self._make_counter("failures", "Failed backup operations. They are retried.")
        self.losses = self._make_counter(
            "losses", "Times that missing, corrupt or archived objects were found."
        )
        self.refused_writes = self._make_counter("refused_writes", "Writes that failed for lack of space.")
        self.read_back_bytes = self._make_counter(
            "read_back_bytes", "Bytes that were read back, and were intact."
        )

    def start_http_server(self, address: Address) -> None:
        """Serve the metrics and ``/readyz`` in a daemon thread.

        Raises ``BackupError`` if ``address`` can't be used.
        """
        is_ready = self._is_ready

        class Handler(MetricsHandler):
            registry = self.registry

            def do_GET(self) -> None:
                if urlsplit(self.path).path == "/readyz":
                    self.send_response(HTTPStatus.OK if is_ready() else HTTPStatus.SERVICE_UNAVAILABLE)
                    self.end_headers()
                else:
                    super().do_GET()

        with translate_os_errors(f"can't listen at {address}"):
            host = address.host
            if host == "*" or (host == "::" and not socket.has_dualstack_ipv6()):
                host = "0.0.0.0"  # noqa: S104

            class Server(ThreadingHTTPServer):
                # IPv4 or IPv6, depending on the first address that the host resolves to.
                address_family = socket.getaddrinfo(host, address.port)[0][0]

                def server_bind(self) -> None:
                    if host == "::":
                        # Accept IPv4 too, regardless of the system's default.
                        self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
                    super().server_bind()

            run_in_daemon_thread(Server((host, address.port), Handler).serve_forever)

    def _make_counter(self, name: str, help_text: str) -> Counter:
        return Counter(f"raftkv_backup_{name}", help_text, registry=self.registry)
