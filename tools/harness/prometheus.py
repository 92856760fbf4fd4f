"""A fake Prometheus that scrapes real nodes and evaluates ``deploy/alerts.yml`` with ``promtool``.

Time is simulated: each scrape takes one interval, and a test advances by minutes by repeating a scrape.
"""

import json
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Protocol

import aiohttp

RULES = Path(__file__).parents[2] / "deploy" / "alerts.yml"

# Exclude the alerts that legitimately fire on a busy test machine.
_FIRING = 'ALERTS{alertstate="firing", alertname!~"RaftkvSlowDisk|RaftkvOverloaded"}'

# The value of each series, keyed by name and labels.
Samples = dict[str, float]


class ScrapeTarget(Protocol):
    """A process that serves metrics: a node, or a continuous backup."""

    @property
    def port(self) -> int: ...

    @property
    def url(self) -> str: ...


async def scrape(target: ScrapeTarget, headers: Mapping[str, str]) -> Samples:
    """Return the target's metrics and ``up``. Like Prometheus, this counts any error as down."""
    try:
        async with aiohttp.request("GET", f"{target.url}/metrics", headers=headers) as response:
            response.raise_for_status()
            lines = (await response.text()).splitlines()
    except aiohttp.ClientError:
        return {"up": 0}
    pairs = (line.rsplit(" ", 1) for line in lines if not line.startswith("#"))
    return {"up": 1} | {series: float(value) for series, value in pairs}


@dataclass
class FakePrometheus:
    """Recorded scrapes and expected alerts, verified by ``check``. ``jobs`` maps targets to scrape jobs."""

    jobs: dict[ScrapeTarget, str]
    headers: Mapping[str, str] = field(default_factory=dict)
    interval_s: int = 15
    scrapes: list[Samples] = field(default_factory=list)
    _expected: list[dict[str, object]] = field(default_factory=list)

    async def scrape(self) -> None:
        """Scrape all targets once. Their only labels are ``job`` and ``instance``."""
        samples = {}
        for target, job in self.jobs.items():
            for series, value in (await scrape(target, self.headers)).items():
                name, _, labels = series.removesuffix("}").partition("{")
                samples[f'{name}{{job="{job}",instance="{target.port}",{labels}}}'] = value
        self.scrapes.append(samples)

    def hold(self, minutes: int) -> None:
        """Advance time with all samples unchanged."""
        self.scrapes += [self.scrapes[-1]] * (60 * minutes // self.interval_s)

    def extrapolate(self, minutes: int) -> None:
        """Advance time with the counters growing at the same rate as between the last two scrapes."""
        before, after = self.scrapes[-2:]
        steps = {
            series: value - before.get(series, 0) for series, value in after.items() if _is_counter(series)
        }
        for times in range(1, 60 * minutes // self.interval_s + 1):
            self.scrapes.append(after | {name: after[name] + times * step for name, step in steps.items()})

    def expect(self, *, critical: Mapping[str, int] = {}, warning: Mapping[str, int] = {}) -> None:
        """Expect that exactly these alerts fire now, each as many times as given."""
        samples = [
            {"labels": f'{{alertname="{name}",severity="{severity}"}}', "value": count}
            for severity, alerts in (("critical", critical), ("warning", warning))
            for name, count in alerts.items()
        ]
        self.expect_query(f"count by (alertname, severity) ({_FIRING})", samples)

    def expect_none_so_far(self) -> None:
        """Expect that no alert has fired at any time."""
        self.expect_query(f"last_over_time({_FIRING}[1y])", [])

    def expect_query(self, query: str, samples: object) -> None:
        """Expect that ``query`` now returns ``samples``, in the format of ``promtool``."""
        now_s = (len(self.scrapes) - 1) * self.interval_s
        self._expected.append({"expr": query, "eval_time": f"{now_s}s", "exp_samples": samples})

    def check(self, directory: Path) -> None:
        queries = RULES.read_text() + json.dumps(self._expected)
        interval = f"{self.interval_s}s"
        used = sorted(name for name in set[str]().union(*self.scrapes) if name.partition("{")[0] in queries)
        series = [{"series": name, "values": self._format_series(name)} for name in used]
        test = {"interval": interval, "input_series": series, "promql_expr_test": self._expected}
        path = directory / "scrapes.json"
        path.write_text(
            json.dumps({"rule_files": [str(RULES)], "evaluation_interval": interval, "tests": [test]})
        )
        result = subprocess.run(
            ["promtool", "test", "rules", path], capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr

    def _format_series(self, series: str) -> str:
        """Return a series in the notation of ``promtool``. Prometheus marks it as stale when it vanishes."""
        return " ".join(
            f"{now[series]:f}" if series in now else "stale" if series in before else "_"
            for before, now in pairwise([{}, *self.scrapes])
        )


def _is_counter(series: str) -> bool:
    return series.partition("{")[0].endswith(("_total", "_count", "_sum", "_bucket"))
