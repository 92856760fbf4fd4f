"""The metrics of a running continuous backup. docs/reference/metrics.md explains them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from prometheus_client import CollectorRegistry, Counter, start_http_server
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from raftkv.backup.errors import os_errors_translated
from raftkv.base.addresses import Address


class _Lag(Collector):
    """The metric of the lag. It has the label ``group`` only if there are several groups."""

    def __init__(self, lags_s: Callable[[], Mapping[str, float]]) -> None:
        self._lags_s = lags_s

    def collect(self) -> Iterator[GaugeMetricFamily]:
        lag = GaugeMetricFamily("raftkv_backup_lag_seconds", "Age of the newest moment that can be restored.")
        lags_s = self._lags_s()
        for group, lag_s in lags_s.items():
            lag.add_sample(lag.name, {"group": group} if len(lags_s) > 1 else {}, lag_s)
        yield lag


class Metrics:
    def __init__(self, lags_s: Callable[[], Mapping[str, float]] = dict) -> None:
        """``lags_s`` returns the lag of each group, by the group's name. Any thread may call it."""
        self.registry = CollectorRegistry()
        self.registry.register(_Lag(lags_s))
        self.failures = self._counter("failures", "Failures of the backup, which tries again.")
        self.losses = self._counter("losses", "Times that missing or damaged objects were found.")
        self.refused_writes = self._counter("refused_writes", "Writes that failed for lack of space.")
        self.read_back_bytes = self._counter("read_back_bytes", "Bytes that were read back, and were intact.")

    def serve(self, address: Address) -> None:
        """Serve the metrics over HTTP. Raises ``BackupError`` if ``address`` can't be used."""
        with os_errors_translated(f"can't listen at {address}"):
            start_http_server(address.port, "" if address.host == "*" else address.host, self.registry)

    def _counter(self, name: str, meaning: str) -> Counter:
        return Counter(f"raftkv_backup_{name}", meaning, registry=self.registry)
