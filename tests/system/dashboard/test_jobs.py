"""Tests for the dashboard's Jobs page: queues, jobs and schedules."""

import json
import os
import re
import time
from collections.abc import Callable
from threading import Thread

import pytest
from playwright.sync_api import Page, expect

from raftkv import Client, Job, Permission
from tools.harness.browser import click, expect_text, find_rows
from tools.harness.waiting import DEADLINE_S, block_until

pytestmark = pytest.mark.deep

Check = Callable[[], None]

ROOT_TOKEN = "0123456789abcdef0123"
TASK_ID = "37801e" * 4
MARKUP = "<b>bold</b>"


@pytest.fixture
def client(root: Client) -> Client:
    return root


def visit(page: Page, client: Client, token: str = ROOT_TOKEN) -> None:
    page.add_init_script(f"sessionStorage.setItem('authorization', 'Bearer {token}')")
    page.goto(f"{client.endpoints[0]}/ui#jobs")


def confirm(page: Page, name: str, result: str) -> None:
    click(page, name)
    click(page, "Confirm")
    expect_text(page, result)


def reject(job: Job) -> None:
    raise OSError(MARKUP)


def add_dead_letters(client: Client, name: str, jobs: dict[str, object]) -> None:
    queue = client.queue(name, ttl=3600, max_attempts=1)
    queue.put_many(jobs)
    queue.work(reject, max_jobs=len(jobs))


def test_failed_task_shows_escaped_details_and_can_be_retried(
    page: Page, client: Client, check_access: Check
) -> None:
    task = {"task": "shop.send", "args": [2**63 - 1], "kwargs": {"to": MARKUP}}
    add_dead_letters(client, "django.default", {TASK_ID: task})
    visit(page, client)
    click(page, "1 failed in django.default")
    for text in (f'{2**63 - 1}, to="{MARKUP}"', "OSError", f":{os.getpid()}"):
        expect(find_rows(page, "Failed jobs")).to_contain_text(text)
    assert not page.locator("b").count()
    check_access()
    click(page, "shop.send")
    expect_text(page, "raise OSError(MARKUP)")
    expect(find_rows(page, "Outcome")).to_contain_text("failed")
    assert "dead" not in page.inner_text("#view")
    assert not page.locator("b").count()
    check_access()

    click(page, "django.default")
    page.get_by_label("Id of a job").fill(f"default.{TASK_ID}")
    click(page, "Find")
    expect_text(page, "Last error")
    click(page, f"Retry {TASK_ID}")
    expect_text(page, "was put back in the queue")
    with client.queue("django.default").get() as job:
        assert (job.json(), job.attempt) == (task, 1)
    expect_text(page, "This job isn't in the queue")


def test_empty_queue_is_listed_with_its_workers(page: Page, client: Client, check_access: Check) -> None:
    client.put("queues/{mail}/workers/1", MARKUP)
    visit(page, client)
    expect(find_rows(page, "Queues")).to_have_text("mail00001Pause")
    click(page, "mail")
    expect_text(page, f"Workers: {MARKUP}")
    expect_text(page, "There are no waiting jobs.")
    check_access()


def test_queue_page_lists_jobs_by_state_and_supports_cancel_and_pause(page: Page, client: Client) -> None:
    queue = client.queue("bücher/neu", ttl=3600)
    queue.put_many({"again": "null", "hangs": '{"task": 1}', "größe/7": b"\xffscan"})
    queue.put("x", id="later", delay="3.5h")
    queue.get().retry(delay="2.5h", error="no scanner")
    queue.get()
    visit(page, client)
    expect(find_rows(page, "Queues")).to_contain_text("bücher/neu 1 being retried1210")
    click(page, "bücher/neu")
    expect(find_rows(page, "Running jobs")).to_have_text(re.compile(rf"hangs.*:{os.getpid()}\d+ .+ ago"))
    click(page, "Retrying")
    expect(find_rows(page, "Retrying jobs")).to_have_text(re.compile("againnullno scanner.*in 2 h"))
    click(page, "Delayed 2")
    expect(find_rows(page, "Delayed jobs")).to_contain_text(["again", "laterxin 3 h"])
    click(page, "Waiting 1")
    expect_text(page, "größe/7\\xffscan")
    click(page, "Cancel größe/7")
    expect(page.get_by_role("dialog", name="Cancel the job").get_by_role("button")).to_have_text(
        ["Go back", "Confirm"]
    )
    click(page, "Go back")
    assert queue.job("größe/7") is not None
    confirm(page, "Cancel größe/7", "Cancelled größe/7.")
    assert queue.job("größe/7") is None
    for name, is_paused in (("Pause", True), ("Resume", False)):
        click(page, f"{name} bücher/neu")
        expect_text(page, f"{name}d bücher/neu.")
        assert queue.stats().paused == is_paused


def test_retries_show_in_overview_and_with_error_and_attempts_in_lists(
    page: Page, client: Client, check_access: Check
) -> None:
    queue = client.queue("mail", ttl=3600)
    queue.put("x", id="a")
    queue.get().retry(delay=0, error="refused")
    job = queue.get()
    visit(page, client)
    click(page, "1 being retried in mail")
    expect(find_rows(page, "Running jobs")).to_contain_text("2refused")

    job.retry(delay="1h", error=MARKUP)
    click(page, "Delayed 1")
    expect(find_rows(page, "Delayed jobs")).to_contain_text(f"{MARKUP}2")
    click(page, "All queues")
    expect(find_rows(page, "Queues")).to_contain_text("mail 1 being retried0100")
    check_access()
    click(page, "1 being retried in mail")
    expect(find_rows(page, "Retrying jobs")).to_contain_text(MARKUP)
    click(page, "Retry a")
    expect_text(page, "a is due now.")
    assert queue.stats().waiting == 1
    expect(page.get_by_label("Retry a", exact=True)).to_have_count(0)


@pytest.mark.parametrize(
    ("name", "result", "waiting"),
    [("Retry all", "Retried 59 of 59 jobs.", 60), ("Delete all", "Deleted 59 jobs.", 1)],
)
def test_retry_all_and_delete_all_cover_every_page_of_dead_letters(
    page: Page, client: Client, name: str, result: str, waiting: int
) -> None:
    ids = [f"job-{number:02}" for number in range(61)]
    add_dead_letters(client, "mail", dict.fromkeys(ids, "x"))
    visit(page, client)
    click(page, "mail")
    for start, link in ((0, "Next page"), (25, "Next page"), (50, "First page")):
        expect(find_rows(page, "Failed jobs").get_by_role("link")).to_have_text(ids[start : start + 25])
        click(page, link)
    click(page, name)
    click(page, "Go back")
    click(page, "Delete job-01")
    client.queue("mail").put("a new job", id="job-01")
    click(page, "Confirm")
    expect_text(page, "Deleted job-01.")
    confirm(page, "Delete job-00", "Deleted job-00.")
    expect_text(page, "Failed 59")
    confirm(page, name, result)
    assert client.queue("mail").stats().waiting == waiting


def test_retry_or_delete_of_failed_job_group_does_not_affect_other_groups(
    page: Page, client: Client, check_access: Check
) -> None:
    queue = client.queue("shop", ttl=3600)
    failures = [*[("pay", "Outage")] * 30, ("pay", "Declined"), ("send", "Outage")]
    for number, (task, error_type) in enumerate(failures):
        queue.put({"task": task, "args": [number], "kwargs": {}}, id=f"{number:02}")
        queue.get().give_up(f"{error_type}: order {number}")
    visit(page, client)
    click(page, "shop")
    groups = find_rows(page, "Groups of failed jobs")
    expect(groups).to_contain_text(["payOutage30", "payDeclined1", "sendOutage1"])
    expect(page.get_by_role("button", name="Delete all")).to_have_class("main bad")
    check_access()

    confirm(page, "Retry group pay: Outage", "Retried 30 jobs.")
    expect(groups).to_have_count(2)
    assert [letter.id for letter in queue.dead_letters()] == ["30", "31"]
    confirm(page, "Delete group send: Outage", "Deleted 1 job.")
    assert [letter.id for letter in queue.dead_letters()] == ["30"]
    assert queue.stats().waiting == 30


@pytest.mark.parametrize(
    ("name", "result"),
    [
        ("Retry group OSError", "Retried 2 jobs."),
        ("Delete group OSError", "Deleted 2 jobs."),
        ("Delete all", "Deleted 2 jobs."),
    ],
)
def test_counted_action_spares_job_that_fails_during_the_confirmation(
    page: Page, client: Client, name: str, result: str
) -> None:
    add_dead_letters(client, "mail", {"a": "x", "c": "x"})
    visit(page, client)
    click(page, "mail")
    click(page, name)
    expect(page.get_by_role("dialog")).to_contain_text("2 failed jobs")
    add_dead_letters(client, "mail", {"b": "x"})
    click(page, "Confirm")
    expect_text(page, result)
    assert [letter.id for letter in client.queue("mail").dead_letters()] == ["b"]


def test_delete_and_cancel_spare_job_that_takes_the_id_during_the_confirmation(
    page: Page, client: Client
) -> None:
    queue = client.queue("mail")
    add_dead_letters(client, "mail", {"report": "monday"})
    visit(page, client)
    click(page, "mail")
    click(page, "Delete report")
    add_dead_letters(client, "mail", {"report": "tuesday"})
    click(page, "Confirm")
    expect_text(page, "Deleted report.")
    assert [letter.text for letter in queue.dead_letters()] == ["tuesday"]

    queue.put("wednesday", id="report")
    click(page, "Waiting 1")
    click(page, "Cancel report")
    queue.get().ack()
    queue.put("thursday", id="report")
    click(page, "Confirm")
    expect_text(page, "another job has the id report now")
    assert [job.text for job in queue.jobs()] == ["thursday"]


def test_delete_spares_schedule_whose_scheduler_starts_during_the_confirmation(
    page: Page, client: Client
) -> None:
    state = {"cron": "0 0 1 1 *", "timezone": "UTC", "last": time.time(), "runs": 0}
    client.put("schedules/{report}/state", state)
    visit(page, client)
    click(page, "Delete report")
    with Client(client.endpoints, token=ROOT_TOKEN, timeout=DEADLINE_S) as scheduler:
        thread = Thread(target=scheduler.schedule, args=("report", "0 0 1 1 *", lambda _: None))
        thread.start()
        try:
            block_until(lambda: client.schedules()["report"].has_scheduler, "a scheduler")
            click(page, "Confirm")
            expect_text(page, "because a scheduler runs it now")
        finally:
            scheduler.stop()
            thread.join()
    assert client.get("schedules/{report}/state") is not None


def test_error_of_grouping_failed_jobs_is_shown_until_grouping_works(page: Page, client: Client) -> None:
    add_dead_letters(client, "mail", {"a": "x"})
    page.route("**/dead/groups?*", lambda route: route.fulfill(status=405, json={"detail": "not allowed"}))
    visit(page, client)
    click(page, "mail")
    expect_text(page, "Not allowed.")
    page.unroute("**/dead/groups?*")
    expect(find_rows(page, "Groups of failed jobs")).to_have_count(1)
    expect(page.get_by_text("Not allowed.")).to_have_count(0)


@pytest.mark.parametrize("action", ["Retry", "Delete"])
def test_rejected_change_of_failed_job_group_reports_error(page: Page, client: Client, action: str) -> None:
    add_dead_letters(client, "mail", {"a": "x"})
    page.route(
        f"**/dead/{action.lower()}?*", lambda route: route.fulfill(status=405, json={"detail": "not allowed"})
    )
    visit(page, client)
    click(page, "mail")
    confirm(page, f"{action} group OSError", "Stopped after 0 jobs. Not allowed.")


def test_list_refresh_does_not_move_keyboard_focus_to_another_job(page: Page, client: Client) -> None:
    add_dead_letters(client, "mail", {"b": "x"})
    visit(page, client)
    click(page, "mail")
    page.get_by_label("Retry b", exact=True).focus()
    add_dead_letters(client, "mail", {"a": "x"})
    expect(page.get_by_label("Retry a", exact=True)).to_be_visible()
    assert page.evaluate("document.activeElement.ariaLabel") != "Retry a"
    click(page, "Pause mail")
    expect(page.get_by_label("Resume mail")).to_be_focused()


def test_retry_all_reports_progress_and_error_when_one_retry_is_rejected(page: Page, client: Client) -> None:
    add_dead_letters(client, "mail", dict.fromkeys("abc", "x"))
    page.route("**/b/retry?*", lambda route: route.fulfill(status=507, json={"detail": "the store is full"}))
    visit(page, client)
    click(page, "mail")
    confirm(page, "Retry all", "Stopped after 2 jobs. The store is full.")


def test_read_only_user_sees_only_permitted_queues_and_no_action_buttons(page: Page, client: Client) -> None:
    for name in ("mail", "secret"):
        add_dead_letters(client, name, {"a": "x"})
    client.roles.set("reader", [Permission(("read",), prefix="queues/{mail}/")])
    client.users.set("ada", roles=["reader"])
    visit(page, client, client.tokens.create("ada").token)
    expect(find_rows(page, "Queues")).to_have_text(["mail00010"])
    click(page, "Jobs 1 failed")
    click(page, "mail")
    expect_text(page, "OSError")
    expect(page.locator("section button")).to_have_count(0)
    page.goto(f"{client.endpoints[0]}/ui#jobs?queue=mail&job={TASK_ID}")
    expect_text(page, "you need permission to read django-tasks/{mail}/")
    page.goto(f"{client.endpoints[0]}/ui#jobs?queue=secret&job=a")
    expect(page.locator("section .notice.bad")).to_be_visible()


def test_jobs_tab_counts_failed_jobs_across_all_queues(
    page: Page, client: Client, check_access: Check
) -> None:
    add_dead_letters(client, "first", dict.fromkeys("ab", "x"))
    for number in range(100):
        client.queue(f"idle-{number}").pause()
    add_dead_letters(client, "last", {"a": "x"})
    visit(page, client)
    click(page, "Keys")
    tab = page.locator("header").get_by_role("link", name="Jobs")
    expect(tab).to_have_text("Jobs 3 failed")
    check_access()
    client.delete_prefix("queues/")
    expect(tab).to_have_text("Jobs")


def test_schedule_list_shows_failed_and_late_runs_and_links_to_task(
    page: Page, client: Client, check_access: Check
) -> None:
    def fail(run: object) -> None:
        scheduler.stop()
        raise OSError(MARKUP)

    with Client(client.endpoints, token=ROOT_TOKEN, timeout=DEADLINE_S) as scheduler:
        scheduler.schedule("report", "* * * * * *", fail)

    # Keys left by a scheduler that stopped long ago.
    due = "2020-01-01T03:00:00+00:00"
    state = {"cron": "0 3 * * *", "timezone": "UTC", "last": 1, "runs": 1, "next": {"after": 1, "due": due}}
    run = {"due": due, "started": due, "status": "succeeded", "process": "host:1"}
    task = {"task": "shop.send", "task_id": f"default.{TASK_ID}"}
    client.put("schedules/{django.nightly}/state", json.dumps(state))
    client.put("schedules/{django.nightly}/runs/000000000001", json.dumps(run | task))
    add_dead_letters(client, "django.default", {TASK_ID: "x"})

    visit(page, client)
    expected = (
        "django.nightly no scheduler0 3.*enqueued shop.send.*days.* ago late",
        f"report.*failed.*{MARKUP}",
    )
    expect(find_rows(page, "Schedules")).to_have_text(list(map(re.compile, expected)))
    check_access()
    confirm(page, "Delete report", "Deleted the schedule report.")
    expect(find_rows(page, "Schedules")).to_have_count(1)
    click(page, "shop.send")
    expect_text(page, "raise OSError(MARKUP)")

    # The same link shows the task's result until the result expires.
    key = f"django-tasks/{{django.default}}/{TASK_ID}"
    result = {"task": "shop.send", "args": [], "kwargs": {}, "status": "SUCCESSFUL", "finished_at": due}
    client.put(key, result | {"worker_ids": ["host:2"]})
    client.queue("django.default").cancel(TASK_ID)
    expect(find_rows(page, "Job")).to_have_text(re.compile("Succeeded.*days.* agohost:2"))
    client.delete(key)
    expect_text(page, "No result is stored")


def test_schedule_page_shows_runs_and_repeats_failed_one(
    page: Page, client: Client, check_access: Check
) -> None:
    due = "2020-01-01T03:00:00+01:00"
    state = {"cron": "0 3 1 1 *", "timezone": "Europe/Berlin", "last": time.time(), "runs": 2}
    run = {"due": due, "started": due, "ended": "2020-01-01T03:00:02.5+01:00", "process": "host:1"}
    manual_run = run | {"due": "2020-01-01T09:00:00.001000+01:00", "status": "succeeded", "manual": True}
    client.put("schedules/{a/b}/state", state)
    client.put("schedules/{a/b}/runs/000000000000", ["not a record"])
    client.put("schedules/{a/b}/runs/000000000001", run | {"status": "failed", "error": MARKUP, "attempt": 5})
    client.put("schedules/{a/b}/runs/000000000002", manual_run)
    client.put("schedules/{a/b}/runs/000000000002.bak", manual_run)
    visit(page, client)
    expect(find_rows(page, "Schedules")).to_contain_text(re.compile("succeeded +scheduled run failed"))
    page.get_by_role("link", name="a/b").click()
    expected = (
        "09:00:00.01:00 manualsucceeded1.*host:1$",
        f"03:00:00.01:00failed5.*2.5 shost:1{MARKUP}Repeat",
    )
    expect(find_rows(page, "Runs")).to_have_text(list(map(re.compile, expected)))
    expect(page.get_by_role("columnheader", name="Task")).to_have_count(0)
    check_access()
    confirm(page, f"Repeat the run due at {due}", "the run waits until one starts")

    with Client(client.endpoints, token=ROOT_TOKEN, timeout=DEADLINE_S) as scheduler:
        scheduler.schedule("a/b", "0 3 1 1 *", lambda _: scheduler.stop(), timezone="Europe/Berlin")
    expect(find_rows(page, "Runs").first).to_contain_text("2020-01-01 03:00:00+01:00 manualsucceeded")
    expect(find_rows(page, "Schedules")).not_to_contain_text("failed")
    expect(page.locator("td[data-head='Last run']")).not_to_contain_text("days")


def test_buttons_pause_trigger_and_resume_schedule(page: Page, client: Client, check_access: Check) -> None:
    name = "reports/nightly"
    state = {"cron": "0 0 1 1 *", "timezone": "UTC", "last": time.time(), "runs": 0}
    client.put(f"schedules/{{{name}}}/state", json.dumps(state))
    visit(page, client)
    click(page, f"Pause schedule {name}")
    expect(find_rows(page, "Schedules")).to_contain_text("paused")
    assert client.schedules()[name].paused_since
    confirm(page, f"Trigger schedule {name}", "the run waits until one starts")
    expect(find_rows(page, "Schedules")).to_contain_text("manual run waiting")
    check_access()

    with Client(client.endpoints, token=ROOT_TOKEN, timeout=DEADLINE_S) as scheduler:
        scheduler.schedule(name, "0 0 1 1 *", lambda _: scheduler.stop())
    expect(find_rows(page, "Schedules")).to_contain_text(re.compile("manualsucceeded"))
    click(page, f"Resume schedule {name}")
    expect(find_rows(page, "Schedules")).not_to_contain_text("paused")
    assert client.schedules()[name].paused_since is None


def test_finished_job_is_listed_and_shows_its_attempts(
    page: Page, client: Client, check_access: Check
) -> None:
    queue = client.queue("mail", ttl=3600)
    queue.put_many({"sent": "welcome ada", "dropped": "welcome bob"})
    queue.cancel("dropped")
    queue.get().retry(delay=0, error=MARKUP)
    queue.get().ack()
    queue.pause()
    visit(page, client)
    click(page, "mail")
    click(page, "Finished")
    expect(find_rows(page, "Finished jobs")).to_contain_text(
        ["sentwelcome adadone", "droppedwelcome bobcancelled"]
    )
    expect_text(page, "The history reaches back to")
    check_access()
    click(page, "sent")
    expect(find_rows(page, "Attempts")).to_contain_text(
        [f":{os.getpid()}failed{MARKUP}", f":{os.getpid()}done"]
    )
    assert not page.locator("b").count()
    check_access()


def test_page_that_loses_its_last_job_gives_way_to_the_one_before(page: Page, client: Client) -> None:
    ids = [f"job-{number:02}" for number in range(51)]
    client.queue("mail").put_many(dict.fromkeys(ids, "x"))
    visit(page, client)
    click(page, "mail")
    links = find_rows(page, "Waiting jobs").get_by_role("link")
    for start in (25, 50):
        click(page, "Next page")
        expect(links).to_have_text(ids[start : start + 25])
    confirm(page, "Cancel job-50", "Cancelled job-50.")
    expect(links).to_have_text(ids[25:50])
    expect_text(page, "Cancelled job-50.")
    page.reload()
    expect(links).to_have_text(ids[25:50])


def test_long_error_and_payload_can_be_read_whole(page: Page, client: Client) -> None:
    queue = client.queue("mail", ttl=3600)
    queue.put("p" * 200 + "last argument", id="a")
    queue.get().retry(delay="1h", error="e" * 200 + "root cause")
    visit(page, client)
    click(page, "1 being retried in mail")
    for column, end in (("Arguments", "last argument"), ("Error", "root cause")):
        cell = page.locator(f"td[data-head={column}]")
        expect(cell).to_contain_text("…")
        cell.get_by_role("button", name="Show all").press("Enter")
        expect(page.get_by_role("dialog")).to_contain_text(end)
        click(page, "Close")


def test_limit_on_running_jobs_is_shown(page: Page, client: Client) -> None:
    client.queue("mail").set_max_running(3)
    visit(page, client)
    expect(page.locator("td[data-head=Running]")).to_have_text("0 (limit 3)")
    click(page, "mail")
    expect_text(page, "At most 3 jobs may run at once.")
