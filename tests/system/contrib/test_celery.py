"""Tests for the Celery beat scheduler, with an in-memory broker and a secured, sharded store."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.beat import Scheduler, Service
from celery.schedules import crontab

from raftkv import Client, Permission, Unreachable
from tests.support.contrib.restores import fake_restore
from tests.support.contrib.secured import restricted_client

PREFIX = "celery-beat/{shop}/"
# Cluster time is far from this host's clock, which must not matter.
START = datetime(2020, 1, 1, tzinfo=UTC)
SECOND = timedelta(seconds=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


class BeatHarness:
    """Starts beat schedulers, controls cluster time, and records the IDs of the sent tasks."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.now = START
        self.is_broker_down = False
        self.sent: list[str] = []

    def start(self, schedule: object = DAY, name: str = "report", **settings: Any) -> Any:
        app = Celery("shop", broker="memory://", set_as_current=False)
        entry = {"task": "report", "schedule": schedule, "options": settings.pop("options", {})}
        app.conf.update(raftkv_client=self.client, beat_schedule={name: entry}, result_expires=None)
        app.conf.update(settings)
        app.send_task = self._send
        beat = Service(app, scheduler_cls="raftkv").scheduler
        beat.tick()
        return beat

    def tick(self, after: timedelta, *beats: Any) -> list[float]:
        self.now = START + after
        return [beat.tick() for beat in beats]

    def _send(self, *_: object, task_id: str, **__: object) -> None:
        if self.is_broker_down:
            raise ConnectionError("the broker is down")
        self.sent.append(task_id)


@pytest.fixture(scope="module")
def client() -> Iterator[Client]:
    with restricted_client(Permission(("read", "write"), prefix=PREFIX)) as client:
        yield client


@pytest.fixture
def beats(client: Client, monkeypatch: pytest.MonkeyPatch) -> BeatHarness:
    client.delete_prefix(PREFIX)
    beats = BeatHarness(client)
    monkeypatch.setitem(vars(client), "now", lambda: beats.now)
    return beats


def fail(*_: object, **__: object) -> None:
    raise Unreachable("no node responds")


def test_two_beats_send_each_run_once_when_due_in_cluster_time(beats: BeatHarness) -> None:
    one = beats.start()
    other = beats.start()
    assert beats.tick(DAY - SECOND, one, other) == [1, 1]
    assert not beats.sent
    beats.tick(DAY, one, other)
    beats.tick(2 * DAY, other, one)
    assert len(set(beats.sent)) == len(beats.sent) == 2


def test_daily_task_is_sent_despite_beat_restarts_every_20_hours(beats: BeatHarness) -> None:
    for hours in (0, 20, 40):
        beats.tick(hours * HOUR)
        beats.start()
    assert len(beats.sent) == 1


@pytest.mark.parametrize("is_takeover", [False, True])
def test_task_is_sent_once_when_two_beats_claim_concurrently(
    beats: BeatHarness, monkeypatch: pytest.MonkeyPatch, is_takeover: bool
) -> None:
    one = beats.start()
    other = beats.start()
    if is_takeover:
        beats.is_broker_down = True
        beats.tick(DAY, one)
        beats.is_broker_down = False

    def overtaken() -> Any:
        monkeypatch.delattr(beats.client, "txn")
        other.tick()
        return beats.client.txn()

    monkeypatch.setitem(vars(beats.client), "txn", overtaken)
    beats.tick(DAY + HOUR, one)
    assert len(beats.sent) == 1


@pytest.mark.parametrize("schedule", [DAY, crontab(minute=0, hour=0)])
@pytest.mark.parametrize("has_unsent_run", [False, True])
def test_runs_due_before_restore_are_skipped_with_warning(
    beats: BeatHarness,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    schedule: object,
    has_unsent_run: bool,
) -> None:
    beat = beats.start(schedule)
    if has_unsent_run:
        beats.is_broker_down = True
        beats.tick(DAY, beat)
        beats.is_broker_down = False
    fake_restore(monkeypatch, beats.client, PREFIX, START + 2 * DAY + HOUR)
    beats.tick(2 * DAY + 2 * HOUR, beat, beat)
    assert not beats.sent
    assert "by hand" in caplog.text
    beats.tick(3 * DAY, beat, beat)
    assert len(beats.sent) == 1


@pytest.mark.parametrize("restored_at", [START + HOUR, None])
@pytest.mark.parametrize("is_overdue", [False, True])
def test_task_is_sent_if_due_after_cluster_restore_or_restore_time_is_unknown(
    beats: BeatHarness,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    restored_at: datetime | None,
    is_overdue: bool,
) -> None:
    beat = beats.start()
    fake_restore(monkeypatch, beats.client, PREFIX, restored_at)
    beats.tick(DAY + is_overdue * HOUR, beat)
    assert len(beats.sent) == 1
    assert ("may repeat" in caplog.text) == (restored_at is None or is_overdue)


def test_failed_send_is_retried_once_after_takeover_delay(beats: BeatHarness) -> None:
    one = beats.start()
    other = beats.start()
    beats.is_broker_down = True
    beats.tick(DAY, one)
    beats.is_broker_down = False
    beats.tick(DAY + 29 * SECOND, one, other)
    assert not beats.sent
    beats.tick(DAY + 30 * SECOND, other, one)
    beats.tick(DAY + HOUR, other, one)
    assert len(beats.sent) == 1


def test_runs_unsent_during_broker_outage_are_coalesced(beats: BeatHarness) -> None:
    beat = beats.start(SECOND)
    beats.is_broker_down = True
    for seconds in range(1, 15):
        beats.tick(seconds * SECOND, beat)
    beats.is_broker_down = False
    repaired = beats.start(DAY)
    for seconds in range(15, 50):
        beats.tick(seconds * SECOND, repaired)
    assert len(beats.sent) == 1


def test_unsent_run_does_not_delay_next_run(beats: BeatHarness) -> None:
    beat = beats.start(SECOND)
    beats.is_broker_down = True
    beats.tick(SECOND, beat)
    beats.is_broker_down = False
    beats.tick(2 * SECOND, beat)
    assert len(beats.sent) == 1


def test_beat_sends_only_latest_of_several_runs_marked_as_unsent(beats: BeatHarness) -> None:
    beat = beats.start()
    for count in range(1, 11):
        beats.client.put(f"{PREFIX}unsent/report/{count}", {"at": START.isoformat(), "task_id": str(count)})
    beats.tick(HOUR, beat, beat)
    assert beats.sent == ["10"]


def test_wrapper_around_celery_apply_entry_sees_sent_run_once(
    beats: BeatHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []
    apply_entry = Scheduler.apply_entry

    def monitored(scheduler: Any, entry: Any, **options: object) -> None:
        seen.append((entry.name, entry.options["task_id"]))
        apply_entry(scheduler, entry, **options)

    monkeypatch.setattr(Scheduler, "apply_entry", monitored)
    beats.tick(DAY, beats.start(), beats.start())
    assert seen == [("report", *beats.sent)]


@pytest.mark.parametrize("options", [{}, {"task_id": "mine"}])
def test_resent_run_keeps_same_task_id(beats: BeatHarness, options: dict[str, str]) -> None:
    beat = beats.start(options=options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(vars(beats.client), "delete", fail)
        assert beats.tick(DAY, beat) == [1]
    beats.tick(DAY + HOUR, beat)
    assert beats.sent == 2 * [options.get("task_id", beats.sent[0])]


def test_beat_does_not_retry_failed_send_of_task_missing_from_its_schedule(beats: BeatHarness) -> None:
    new = beats.start(name="report/new")
    beats.is_broker_down = True
    beats.tick(DAY, new)
    beats.is_broker_down = False
    beats.tick(DAY + HOUR, beats.start())
    assert not beats.sent
    new.tick()
    assert len(beats.sent) == 1


@pytest.mark.parametrize("has_own_zone", [False, True])
def test_crontab_honors_time_zone_and_runs_once_after_downtime(
    beats: BeatHarness, has_own_zone: bool
) -> None:
    if has_own_zone:
        beat = beats.start(crontab(0, 12, nowfun=lambda: datetime.now(ZoneInfo("Asia/Tokyo"))))
    else:
        beat = beats.start(crontab(0, 12), timezone="Asia/Tokyo")
    counts = []
    for after in (3 * HOUR - SECOND, 3 * HOUR, 13 * HOUR, 5 * DAY):
        beats.tick(after, beat, beat)
        counts.append(len(beats.sent))
    assert counts == [0, 1, 1, 2]


def test_crontab_fires_only_when_day_of_month_and_weekday_both_match(beats: BeatHarness) -> None:
    beat = beats.start(crontab(0, 0, day_of_month=13, day_of_week="fri"))
    friday_13 = datetime(2020, 3, 13, tzinfo=UTC) - START
    beats.tick(friday_13 - SECOND, beat)
    assert not beats.sent
    beats.tick(friday_13, beat)
    assert len(beats.sent) == 1


def test_schedule_includes_builtin_backend_cleanup_entry(beats: BeatHarness) -> None:
    assert set(beats.start(result_expires=DAY).schedule) == {"report", "celery.backend_cleanup"}


def test_lazy_scheduler_creates_no_client(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.Client", fail)
    Service(Celery(set_as_current=False), scheduler_cls="raftkv").get_scheduler(lazy=True).close()


@pytest.mark.parametrize(
    "change", [datetime(2020, 3, 29, 1, tzinfo=UTC), datetime(2020, 10, 25, 1, tzinfo=UTC)]
)
def test_interval_schedule_keeps_period_across_dst_changes(beats: BeatHarness, change: datetime) -> None:
    beats.now = change - HOUR
    beat = beats.start(HOUR / 2, timezone="Europe/Berlin")
    counts = []
    for step in range(1, 13):
        beats.tick(change - HOUR + step * HOUR / 4 - START, beat)
        counts.append(len(beats.sent))
    assert counts == [step // 2 for step in range(1, 13)]


def test_half_hourly_crontab_fires_once_or_twice_in_repeated_dst_hour(beats: BeatHarness) -> None:
    beats.now = repeated = datetime(2020, 10, 25, 1, tzinfo=UTC)
    beat = beats.start(crontab("*/30"), timezone="Europe/Berlin")
    for step in range(1, 13):
        beats.tick(repeated + step * HOUR / 12 - START, beat, beat)
    assert 1 <= len(beats.sent) <= 2


def test_beat_entries_with_names_over_key_size_limit_do_not_collide(beats: BeatHarness) -> None:
    both = [beats.start(name="report" * 1000 + end) for end in "ab"]
    beats.tick(DAY, *both)
    assert len(beats.sent) == 2


def test_impossible_crontab_is_logged_and_does_not_block_other_beat_entries(
    beats: BeatHarness, caplog: pytest.LogCaptureFixture
) -> None:
    april_31 = crontab(0, 0, day_of_month=31, month_of_year=3)
    # Celery's constructor would refuse this date.
    april_31.month_of_year = {4}
    schedules = {"typo": april_31, "report": DAY}
    entries = {name: {"task": name, "schedule": schedule} for name, schedule in schedules.items()}
    beats.tick(DAY, beats.start(beat_schedule=entries))
    assert len(beats.sent) == 1
    assert "next run of typo" in caplog.text


def test_stray_key_among_unsent_runs_is_ignored(beats: BeatHarness) -> None:
    beats.client.put(f"{PREFIX}unsent/report/notes", "page-7")
    beats.tick(DAY, beats.start())
    assert len(beats.sent) == 1
    assert beats.client.get(f"{PREFIX}unsent/report/notes") is not None
