"""Tests for the Django plugin's client, rate limits, checks and scheduler."""

import asyncio
import os
import pkgutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from django.apps import apps
from django.conf.urls.i18n import i18n_patterns
from django.core import checks
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory, override_settings
from django.urls import path, resolve
from django.utils import translation
from django.utils.decorators import method_decorator
from django.views import View
from django.views.decorators.cache import never_cache

from raftkv import RateLimiter, Unreachable
from raftkv.contrib.django import client, limits, local_limits, rate_limit
from raftkv.contrib.django.conf import current_client, get_options
from raftkv.contrib.django.schedules import load_schedules as configured_schedules
from raftkv.launcher import reserve_ports
from raftkv.testing import LocalCluster
from raftkv.testing.isolation import isolate_clients
from tests.support.django_site import LONG_TIMEOUTS, run_management_commands, set_up
from tests.support.signals import signal_background_thread
from tools.harness.waiting import DEADLINE_S, block_until

set_up()

COUNT = "tests.support.django_site.functions.count"


@pytest.fixture(scope="module")
def raftkv_cluster() -> Iterator[LocalCluster]:
    with LocalCluster(1) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def store(raftkv_endpoints: str) -> Iterator[None]:
    with override_settings(RAFTKV=LONG_TIMEOUTS | {"ENDPOINTS": raftkv_endpoints}), current_client():
        yield


def unreachable_url() -> str:
    return f"http://127.0.0.1:{reserve_ports(1)[0]}"


def page(request: HttpRequest) -> HttpResponse:
    return HttpResponse()


def visit(view: Callable[..., Any], address: str = "10.0.0.1", **attributes: object) -> Any:
    request = RequestFactory().get("/", REMOTE_ADDR=address)
    vars(request).update(attributes)
    return view(request)


def run_system_checks(*, deploy: bool = False) -> dict[str, str]:
    return {
        problem.id: problem.msg
        for problem in checks.run_checks(tags=["raftkv"], include_deployment_checks=deploy)
    }


def test_client_is_configured_from_settings_and_shared_between_threads(raftkv_endpoints: str) -> None:
    assert (client.endpoints, client.timeout_s) == ((raftkv_endpoints,), DEADLINE_S)
    with ThreadPoolExecutor(1) as threads:
        assert threads.submit(current_client).result() is current_client()


def test_client_is_usable_in_parent_and_child_after_fork(raftkv_endpoints: str) -> None:
    program = f"""
import os
from raftkv.contrib.django import client
from django.conf import settings
settings.configure(RAFTKV={LONG_TIMEOUTS | {"ENDPOINTS": raftkv_endpoints}})
client.increment("n")
child = os.fork()
for _ in range(20):
    client.increment("n")
if child:
    assert os.waitpid(child, 0)[1] == 0
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=DEADLINE_S)
    assert client.get("n").text == "41"


def test_isolate_clients_temporarily_redirects_global_client_to_test_cluster(
    raftkv_endpoints: str, tmp_path: Path
) -> None:
    (tmp_path / "token").write_text("for production")
    production = unreachable_url()
    with override_settings(RAFTKV=LONG_TIMEOUTS | {"ENDPOINTS": production, "TOKEN": tmp_path / "token"}):
        assert client.endpoints == (production,)
        (tmp_path / "token").unlink()
        with isolate_clients(raftkv_endpoints, dict(os.environ)), current_client():
            client.put("key", "value")
            assert client.endpoints == (raftkv_endpoints,)
            assert get_options()["rate_limit_timeout"] is None
        assert client.endpoints == (production,)


def test_rate_limit_counts_per_user_or_else_per_ip_address() -> None:
    view = rate_limit(2, "1h")(page)
    assert [visit(view).status_code for _ in range(3)] == [200, 200, 429]
    assert 3000 < int(visit(view)["Retry-After"]) <= 3600
    assert visit(view, "10.0.0.2").status_code == 200
    assert visit(view, user=SimpleNamespace(is_authenticated=False)).status_code == 429
    user = SimpleNamespace(is_authenticated=True, pk=7)
    assert [visit(view, f"10.0.1.{n}", user=user).status_code for n in range(3)] == [200, 200, 429]


def test_rate_limit_keeps_names_and_keys_with_special_characters_distinct() -> None:
    texts = ["{a}", "%7Ba%7D", "a/../b", "\0", "\udc80", "ü ?#"]
    views = [rate_limit(1, "1h", name=text)(page) for text in texts]
    views += [rate_limit(1, "1h", key=lambda _, key=text: key)(page) for text in [*texts, "", "x" * 10_000]]
    assert {visit(view).status_code for view in views} == {200}
    assert {visit(view).status_code for view in views} == {429}


def test_class_based_views_have_separate_rate_limits() -> None:
    class First(View):
        def get(self, request: HttpRequest) -> HttpResponse:
            return HttpResponse()

    class Second(First):
        pass

    class Third(View):
        @method_decorator(rate_limit(1, "1h"))
        def get(self, request: HttpRequest) -> HttpResponse:
            return HttpResponse()

    views = [*(rate_limit(1, "1h")(cls.as_view()) for cls in (First, Second)), Third.as_view()]
    assert [visit(view).status_code for view in views * 2] == [200] * 3 + [429] * 3


def test_classes_decorating_inherited_dispatch_have_separate_rate_limits() -> None:
    limited = method_decorator(rate_limit(1, "1h"), name="dispatch")
    views = [limited(type(name, (View,), {"get": staticmethod(page)})).as_view() for name in ("A", "B")]
    assert [visit(view).status_code for view in views * 2] == [200, 200, 429, 429]


class TitledPage(View):
    title = ""
    get = staticmethod(page)


class CallablePage:
    def __call__(self, request: HttpRequest) -> HttpResponse:
        return HttpResponse()


def without_wraps(view: Any) -> Any:
    def wrapper(request: HttpRequest) -> Any:
        return view(request)

    return wrapper


def decorated_class_view(name: str, *decorators: Any) -> Any:
    return method_decorator(decorators, name="dispatch")(type(name, (TitledPage,), {})).as_view()


def renamed_class_view(name: str) -> Any:
    """Build a view as REST framework's ``api_view`` does, which leaves ``__qualname__`` unchanged."""
    view_class: Any = type("Generated", (TitledPage,), {})
    view_class.__name__ = name
    return view_class.as_view()


def status_at(url: str, patterns: list[Any]) -> Any:
    urlconf: Any = ModuleType("urls")
    urlconf.urlpatterns = patterns
    match = resolve(url, urlconf)
    return visit(match.func, resolver_match=match).status_code


HOURLY = rate_limit(1, "1h")
VIEW_FACTORIES: dict[str, Callable[[str], Any]] = {
    "decorator list": lambda name: decorated_class_view(name, HOURLY, never_cache),
    "decorator list without wraps": lambda name: decorated_class_view(name, HOURLY, without_wraps),
    "renamed class": lambda name: HOURLY(renamed_class_view(name)),
    "as_view arguments": lambda name: HOURLY(never_cache(TitledPage.as_view(title=name))),
    "closure": lambda _: HOURLY(without_wraps(page)),
    "partial": lambda _: HOURLY(partial(page)),
    "callable object": lambda _: HOURLY(CallablePage()),
    "bound method": lambda _: HOURLY(CallablePage().__call__),
}


@pytest.mark.parametrize("kind", VIEW_FACTORIES)
def test_wrapped_or_generated_views_have_separate_stable_rate_limits(kind: str) -> None:
    # The second round has new view objects, as another process would, and other URL arguments.
    for number, expected in enumerate((200, 429)):
        patterns = [path(f"{name}/<int:pk>", VIEW_FACTORIES[kind](name)) for name in "ab"]
        assert [status_at(f"/{name}/{number}", patterns) for name in "ab"] == [expected] * 2


def test_rate_limit_is_shared_across_urls_of_same_view() -> None:
    for view in (HOURLY(page), decorated_class_view("Search", HOURLY, never_cache)):
        patterns = [path("a", view), path("b", view)]
        assert [status_at(url, patterns) for url in ("/a", "/b")] == [200, 429]


@pytest.mark.parametrize("url_name", [None, "login"])
def test_rate_limit_is_shared_across_language_prefixes(url_name: str | None) -> None:
    patterns = i18n_patterns(path("login", HOURLY(TitledPage.as_view(title="Login")), name=url_name))
    for language, expected in (("de", 200), ("fr", 429)):
        with translation.override(language):
            assert status_at(f"/{language}/login", patterns) == expected


def test_scheduled_function_does_not_inherit_language_of_previous_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    languages = []

    def switch_language() -> None:
        languages.append(translation.get_language())
        translation.activate("de")

    monkeypatch.setattr(COUNT, switch_language)
    monkeypatch.setattr(current_client(), "schedule", lambda name, function, **_: function(None))
    with override_settings(RAFTKV_SCHEDULES={"daily": {"CALL": COUNT, "CRON": "@daily"}}):
        for _ in range(2):
            configured_schedules()["daily"]()
    assert languages == ["en-us", "en-us"]


def test_async_view_is_rate_limited_outside_event_loop_thread() -> None:
    threads = []

    @rate_limit(1, "1h", key=lambda _: threads.append(threading.current_thread()))
    async def view(request: HttpRequest) -> HttpResponse:
        await asyncio.to_thread(client.increment, "visits")
        return HttpResponse()

    # Under WSGI, each request has its own event loop.
    assert [asyncio.run(visit(view)).status_code for _ in range(2)] == [200, 429]
    assert client.get("visits").text == "1"
    assert threading.current_thread() not in threads


def test_process_counts_by_itself_during_outage_and_warns_every_5_seconds(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(limits, "time", clock)
    view = rate_limit(1, "1h")(page)

    # If the rate limiter used the client's timeout, the test would hang.
    with override_settings(RAFTKV={"ENDPOINTS": unreachable_url(), "TIMEOUT": "1h"}), current_client():
        for now_s, calls in ((0.0, 1), (4.9, 1), (5.1, 2)):
            clock.monotonic = lambda now_s=now_s: now_s
            assert [visit(view, f"visitor at {now_s}").status_code for _ in range(3)] == [200, 429, 429]
            assert caplog.text.count("Rate limits are counted per process") == calls
        assert visit(view, "visitor at 0.0")["Retry-After"] == "3595"
        clock.monotonic = lambda: 3600.0
        assert [visit(view, "visitor at 0.0").status_code for _ in range(2)] == [200, 429]


@contextmanager
def outage() -> Iterator[None]:
    """Fail the rate limiter's calls. Afterwards, the process asks the cluster again at once."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RateLimiter, "acquire", Mock(side_effect=Unreachable("no node responds")))
        patch.setattr(limits, "_FALLBACK_DURATION_S", 0.0)
        yield


def count_admitted(view: Callable[..., Any], visit_count: int, address: str = "10.0.0.1") -> int:
    return [visit(view, address).status_code for _ in range(visit_count)].count(200)


@pytest.mark.parametrize("visit_counts", [(5, 5, 0), (1, 5, 5), (0, 5, 5), (1, 1, 5)])
def test_start_and_end_of_outage_give_no_new_allowance(visit_counts: tuple[int, int, int]) -> None:
    before, during, after = visit_counts
    view = rate_limit(3, "1h")(page)
    admitted = count_admitted(view, before)
    with outage():
        admitted += count_admitted(view, during)
        assert count_admitted(view, 5, "new visitor") == 3
    assert admitted + count_admitted(view, after) == 3


def test_visitor_who_used_up_limit_in_other_process_stays_refused_during_outage() -> None:
    view = rate_limit(3, "1h")(page)
    assert count_admitted(view, 3) == 3
    limits._fallbacks.clear()
    assert count_admitted(view, 1) == 0
    with outage():
        assert count_admitted(view, 5) == 0


def test_new_window_of_healthy_cluster_overrules_count_of_process() -> None:
    view = rate_limit(3, "1h")(page)
    assert count_admitted(view, 5) == 3
    client.delete_prefix("rate-limiters/")
    assert count_admitted(view, 5) == 3


def test_process_forgets_least_recent_visitor_when_its_count_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_limits, "MAX_WINDOWS", 2)
    view = rate_limit(1, "1h")(page)
    with outage():
        assert [count_admitted(view, 1, address) for address in "abacab"] == [1, 1, 0, 1, 0, 1]


@pytest.mark.parametrize(
    ("given", "text"),
    [({"ENDPOINT": "x"}, "unknown option 'ENDPOINT'. Use ENDPOINTS"), ({"TIMEOUT": "soon"}, "soon")],
)
def test_system_check_reports_invalid_client_options(given: dict[str, str], text: str) -> None:
    with override_settings(RAFTKV=given):
        assert text in run_system_checks(deploy=True)["raftkv.E001"]


@pytest.mark.parametrize(
    ("entry", "text"),
    [
        ({"CALL": COUNT}, "needs the options CALL and CRON"),
        ({"CALL": f"{COUNT}s", "CRON": "* * * * *"}, "can't be imported"),
        ({"CALL": COUNT.replace("count", "coroutine"), "CRON": "* * * * *"}, "isn't async"),
        ({"CALL": COUNT, "CRON": "* * * * *", "ZONE": "UTC"}, "unknown option 'ZONE'"),
        ({"CALL": COUNT, "CRON": "0 25 * * *"}, "is not a cron expression"),
        ({"CALL": COUNT, "CRON": 3}, "give text"),
        ({"CALL": 3, "CRON": "@daily"}, "must be text"),
        ({"CALL": COUNT, "CRON": "@every 0s"}, "an interval must be"),
        ({"CALL": COUNT, "CRON": "@daily", "TIMEZONE": "Berlin"}, "is not a time zone"),
        ({"CALL": COUNT, "CRON": "@daily", "MISSED": "never"}, "missed must be one of"),
        ({"CALL": COUNT, "CRON": "@daily", "TTL": "soon"}, "soon"),
        ({"CALL": "json.loads", "CRON": "@daily"}, "needs arguments"),
        (COUNT, "must be a dict"),
    ],
)
def test_system_check_reports_invalid_schedules(entry: object, text: str) -> None:
    with override_settings(RAFTKV_SCHEDULES={"nightly": entry}):
        assert text in run_system_checks()["raftkv.E002"]


def test_only_deploy_check_reports_unreachable_cluster() -> None:
    assert list(run_system_checks(deploy=True)) == ["raftkv.W001"]
    with override_settings(RAFTKV={"ENDPOINTS": unreachable_url(), "TIMEOUT": 0.1}), current_client():
        assert run_system_checks() == {}
        assert list(run_system_checks(deploy=True)) == ["raftkv.E004"]


def test_every_app_module_is_importable() -> None:
    """Autodiscovery tools import all modules of the installed apps."""
    app = apps.get_app_config("raftkv")
    names = [module.name for module in pkgutil.walk_packages([app.path], f"{app.name}.")]
    assert f"{app.name}.tasks" in names
    for name in names:
        import_module(name)


def test_sigterm_terminates_child_processes_of_scheduled_function(
    tmp_path: Path, raftkv_endpoints: str
) -> None:
    schedules = {"fork": {"CALL": COUNT.replace("count", "end_children"), "CRON": "* * * * * *", "TTL": "1h"}}
    overrides = {"RAFTKV": LONG_TIMEOUTS | {"ENDPOINTS": raftkv_endpoints}, "RAFTKV_SCHEDULES": schedules}
    with run_management_commands(tmp_path, "raftkv_scheduler", **overrides) as (scheduler,):
        block_until(lambda: client.get("exit codes"), "the end of the children")
        asyncio.run(scheduler.stop())
    assert set(client.get("exit codes").json()) == {-signal.SIGTERM}


def test_scheduler_stops_if_background_thread_gets_sigterm(tmp_path: Path, raftkv_endpoints: str) -> None:
    schedules = {"count": {"CALL": COUNT, "CRON": "@yearly", "TTL": "1h"}}
    overrides = {"RAFTKV": LONG_TIMEOUTS | {"ENDPOINTS": raftkv_endpoints}, "RAFTKV_SCHEDULES": schedules}
    with run_management_commands(tmp_path, "raftkv_scheduler", **overrides) as (scheduler,):
        block_until(lambda: client.leader("schedules/{django.count}/leader"), "the scheduler leads")
        signal_background_thread(scheduler.process.pid)
        assert scheduler.process.wait(DEADLINE_S) == 0


def test_system_check_accepts_timedelta_as_schedule() -> None:
    with override_settings(RAFTKV_SCHEDULES={"poll": {"CALL": COUNT, "CRON": timedelta(seconds=90)}}):
        assert run_system_checks() == {}


@pytest.mark.parametrize(("backoff", "is_valid"), [("5m", True), ("soon", False)])
def test_system_check_validates_backoff_of_schedule(backoff: str, is_valid: bool) -> None:
    with override_settings(
        RAFTKV_SCHEDULES={"report": {"CALL": COUNT, "CRON": "@daily", "BACKOFF": backoff}}
    ):
        assert (run_system_checks() == {}) == is_valid


def test_scheduler_calls_function_once_per_run_in_project_time_zone(
    tmp_path: Path, raftkv_endpoints: str
) -> None:
    schedules = {"count": {"CALL": COUNT, "CRON": "* * * * * *", "TTL": "1h"}}
    options = LONG_TIMEOUTS | {"ENDPOINTS": raftkv_endpoints, "NAMESPACE": "shop"}
    overrides = {"RAFTKV": options, "RAFTKV_SCHEDULES": schedules, "TIME_ZONE": "Asia/Tokyo"}
    with run_management_commands(tmp_path, "raftkv_scheduler", **overrides) as (scheduler,):
        block_until(lambda: client.get("calls"), "a run")
        asyncio.run(scheduler.stop())
    runs = client.schedule_runs("shop.count")
    assert client.get("calls").text == str(len(runs))
    assert runs[0].due.isoformat().endswith("+09:00")


def test_scheduler_exits_with_error_on_invalid_schedule(tmp_path: Path, raftkv_endpoints: str) -> None:
    good = {"CALL": COUNT, "CRON": "0 3 * * *"}
    schedules = {"good": good, "bad": good | {"TTL": "1ms"}}
    overrides = {"RAFTKV": LONG_TIMEOUTS | {"ENDPOINTS": raftkv_endpoints}, "RAFTKV_SCHEDULES": schedules}
    with run_management_commands(tmp_path, "raftkv_scheduler", **overrides) as (scheduler,):
        assert scheduler.process.wait(DEADLINE_S) == 1
        assert "The schedule 'bad' can't run" in scheduler.log
