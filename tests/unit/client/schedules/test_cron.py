"""Tests for cron expressions around clock changes, such as daylight saving time (DST) transitions.

Every form of expression is compared with a reference model that checks the clock once a minute. The model has
no parser: each form is listed with its meaning.
"""

from bisect import bisect_left, bisect_right
from calendar import monthrange
from collections.abc import Callable, Collection, Iterator
from datetime import UTC, date, datetime, timedelta
from itertools import pairwise
from typing import NamedTuple
from zoneinfo import ZoneInfo, available_timezones

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.client.schedules.cron import CronExpression

MINUTE = timedelta(minutes=1)
WINDOW_S = 3 * 3600  # on each side of a change
HOURS = range(24)
MINUTES = range(60)
ZONES = [
    *("Europe/Berlin", "Europe/Dublin", "America/New_York", "America/Santiago", "America/Havana"),
    *("Australia/Lord_Howe", "Pacific/Chatham", "Pacific/Apia", "Africa/Casablanca", "Antarctica/Troll"),
]


class Times(NamedTuple):
    text: str
    hours: Collection[int]
    minutes: Collection[int]
    is_wildcard: bool
    seconds: Collection[int] = (0,)


TIMES = [
    Times("0 0", [0], [0], False),
    Times("30 2", [2], [30], False),
    Times("0,45 1,3,23", [1, 3, 23], [0, 45], False),
    Times("10-50/20 0-23", HOURS, [10, 30, 50], False),
    Times("5/30 0/2", HOURS[::2], [5, 35], False),
    Times("0 *", HOURS, [0], True),
    Times("15 */2", HOURS[::2], [15], True),
    Times("*/30 1", [1], [0, 30], True),
    Times("*/20 0-3,22-23", [0, 1, 2, 3, 22, 23], [0, 20, 40], True),
    Times("0,59 0,59 1-2,23", [1, 2, 23], [0, 59], False, [0, 59]),
    Times("0 30 2", [2], [30], False),
    Times("*/20 15 0,2", [0, 2], [15], False, [0, 20, 40]),
    Times("*/30 30 *", HOURS, [30], True, [0, 30]),
]
NAMES: dict[str, tuple[Times, Callable[[date], bool]]] = {
    "@hourly": (TIMES[5], lambda day: True),
    "@daily": (TIMES[0], lambda day: True),
    "@midnight": (TIMES[0], lambda day: True),
    "@weekly": (TIMES[0], lambda day: day.isoweekday() == 7),
    "@monthly": (TIMES[0], lambda day: day.day == 1),
    "@yearly": (TIMES[0], lambda day: (day.month, day.day) == (1, 1)),
    "@annually": (TIMES[0], lambda day: (day.month, day.day) == (1, 1)),
}


def days_left(day: date) -> int:
    return monthrange(day.year, day.month)[1] - day.day


def is_last_working_day(day: date) -> bool:
    rest = [day + timedelta(count) for count in range(days_left(day) + 1)]
    return [candidate for candidate in rest if candidate.isoweekday() <= 5] == [day]


def day_forms(before: date, named: date) -> dict[str, Callable[[date], bool]]:
    """Map each form of the last three fields to its predicate. Most select the day the change ends on."""
    weekday = named.isoweekday()
    week = (named.day - 1) // 7
    weekday_name = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"][weekday - 1]
    month_name = ["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"][
        named.month - 1
    ]
    return {
        "* * *": lambda day: True,
        f"{named.day} {named.month} *": lambda day: (day.day, day.month) == (named.day, named.month),
        f"{before.day} * *": lambda day: day.day == before.day,
        f"* {month_name} *": lambda day: day.month == named.month,
        f"* * {weekday % 7}": lambda day: day.isoweekday() == weekday,
        f"* * {weekday_name}": lambda day: day.isoweekday() == weekday,
        "* */1 5-7": lambda day: day.isoweekday() >= 5,
        f"* * {weekday}#{week + 1}": lambda day: (day.isoweekday(), (day.day - 1) // 7) == (weekday, week),
        f"* * {weekday}L": lambda day: day.isoweekday() == weekday and days_left(day) < 7,
        "L * *": lambda day: days_left(day) == 0,
        "LW * *": is_last_working_day,
        f"1,15 * {weekday}": lambda day: day.day in (1, 15) or day.isoweekday() == weekday,
        f"*/2 * {weekday}": lambda day: day.day % 2 == 1 and day.isoweekday() == weekday,
    }


def to_local(zone: ZoneInfo, instant: int) -> datetime:
    return datetime.fromtimestamp(instant, zone).replace(tzinfo=None)


def find_clock_changes(zone: ZoneInfo, years: range) -> Iterator[int]:
    def offset(instant: int) -> timedelta | None:
        return datetime.fromtimestamp(instant, zone).utcoffset()

    start, end = (int(datetime(year, 1, 1, tzinfo=UTC).timestamp()) for year in (years.start, years.stop))
    probes = [(instant, offset(instant)) for instant in range(start, end, 14 * 86_400)]
    for (low, before), (high, after) in pairwise(probes):
        if before != after:
            yield low + bisect_left(range(low, high), True, key=lambda instant: offset(instant) != before)


def check_against_model(zone: ZoneInfo, change: int) -> None:
    # For each minute: its timestamp, its local time, and the local times that are first reached in it.
    minutes = []
    reached = to_local(zone, change - WINDOW_S) - MINUTE
    for instant in range(change - WINDOW_S, change + WINDOW_S, 60):
        local = to_local(zone, instant)
        new = [reached + MINUTE * count for count in range(1, (local - reached) // MINUTE + 1)]
        minutes.append((instant, local, new))
        reached = max(reached, local)
    named = to_local(zone, change + 3600).date()
    forms = day_forms(named - timedelta(1), named)
    expressions = {f"{times.text} {text}": (times, forms[text]) for times in TIMES for text in forms} | NAMES
    for expression, (times, is_day) in expressions.items():
        due = sorted(
            {
                instant + (second if wall == local else 0)
                for instant, local, new in minutes
                for wall in ([local] if times.is_wildcard else new)
                if wall.minute in times.minutes and wall.hour in times.hours and is_day(wall.date())
                for second in times.seconds
            }
        )
        cron = CronExpression(expression, zone.key)
        end = change + WINDOW_S
        for start in {change - WINDOW_S, change - 1000, change - 0.5, change, change + 1000, *due}:
            expected = [*due, end][bisect_right(due, start)]
            assert min(cron.next_due_after(start), end) == expected, (
                expression,
                zone.key,
                cron.to_local_time(start),
            )
        if due:
            assert cron.find_last_due(due[0], end - 1) == due[-1], (expression, zone.key)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "year"),
    [
        pytest.param("America/Santiago", 2024, id="at midnight"),
        pytest.param("Australia/Lord_Howe", 2024, id="by half an hour"),
        pytest.param("Europe/Berlin", 2024, id="at two", marks=pytest.mark.deep),
    ],
)
def test_due_times_match_reference_model_at_both_dst_transitions(name: str, year: int) -> None:
    first, second = find_clock_changes(ZoneInfo(name), range(year, year + 1))
    check_against_model(ZoneInfo(name), first)
    check_against_model(ZoneInfo(name), second)


@pytest.mark.deep
def test_due_times_match_reference_model_for_every_kind_of_clock_change() -> None:
    """Check one example of each kind of clock change, across all time zones.

    Changes are of the same kind if they move the clocks equally far from the same time of day, and agree on
    whether the month changes. In 2011, Samoa skipped a whole day.
    """
    kinds = {}
    for zone in map(ZoneInfo, sorted(available_timezones())):
        for change in find_clock_changes(zone, range(2010, 2036)):
            before = to_local(zone, change - 60)
            after = to_local(zone, change)
            is_new_month = to_local(zone, change - WINDOW_S).month != to_local(zone, change + WINDOW_S).month
            kinds[before.time(), after - before, is_new_month] = zone, change
    assert len(kinds) > 20
    for zone, change in kinds.values():
        check_against_model(zone, change)


def field_strategy(values: range) -> st.SearchStrategy[str]:
    number = st.sampled_from(values)
    lists = st.lists(number, min_size=1, max_size=3).map(lambda chosen: ",".join(map(str, chosen)))
    return st.one_of(
        lists, st.just("*"), number.map("{}/7".format), number.map("0-{}".format), st.just("*/5")
    )


@given(
    name=st.sampled_from(ZONES),
    year=st.integers(2010, 2035),
    minute=field_strategy(MINUTES),
    hour=field_strategy(range(4)) | field_strategy(HOURS),
    offset_s=st.integers(-WINDOW_S, WINDOW_S),
)
@example(name="Europe/Berlin", year=2027, minute="30", hour="2", offset_s=-WINDOW_S)
def test_zero_seconds_field_is_equivalent_to_five_field_expression(
    name: str, year: int, minute: str, hour: str, offset_s: int
) -> None:
    five, six = (CronExpression(f"{second}{minute} {hour} * * *", name) for second in ("", "0 "))
    for change in find_clock_changes(ZoneInfo(name), range(year, year + 1)):
        instant: float = change + offset_s
        for _ in range(3):
            assert six.next_due_after(instant) == five.next_due_after(instant)
            instant = five.next_due_after(instant)


@pytest.mark.parametrize(
    ("last", "following"),
    [
        pytest.param("2027-03-27T02:30+01:00", "2027-03-28T03:00+02:00", id="before the skipped run"),
        pytest.param("2027-10-31T02:30+02:00", "2027-11-01T02:30+01:00", id="after the first of two runs"),
        pytest.param("2027-10-31T02:30+01:00", "2027-11-01T02:30+01:00", id="after the second of two runs"),
    ],
)
def test_six_field_daily_schedule_neither_skips_nor_repeats_run_at_dst(last: str, following: str) -> None:
    """A schedule must continue from the last run of a 0.1.0 worker.

    Such a worker treats six fields as a wildcard, and restarts the schedule if the stored expression
    differs.
    """
    cron = CronExpression("0 30 2 * * *", "Europe/Berlin")
    assert cron.expression == "0 30 2 * * *"
    assert (
        cron.to_local_time(cron.next_due_after(datetime.fromisoformat(last).timestamp())).isoformat(
            "T", "minutes"
        )
        == following
    )


def test_wildcard_always_inside_dst_gap_raises_never_due_error() -> None:
    with pytest.raises(ValueError, match="is never due"):
        CronExpression("*/30 2 * 3 0L", "Europe/Berlin").next_due_after(1_700_000_000)
