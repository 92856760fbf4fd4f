"""Tests that this build reads the files of every release. They use copies, which nodes may modify."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import apsw
import pytest
import urllib3
from pydantic import BaseModel

from raftkv import Client, Node, Permission, PermissionDenied, ResultsNotKept, backup
from raftkv.archive import queries
from raftkv.archive.erasure import continue_erasure
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import LossCause
from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.continuous.retention import RetentionPeriodTracker
from raftkv.cli.data.changes import is_sync_message
from raftkv.client.recipes.view_cache import ViewCacheFile
from raftkv.errors import FatalNodeError, TimedOut
from raftkv.launcher import PROGRAM
from raftkv.protocol.cluster_id import CLUSTER_HEADER
from raftkv.settings import LiveSettings
from raftkv.state_machine.store.row import unpack_item
from raftkv.storage.conflict_markers import check_no_conflict_marker
from raftkv.storage.custom_state_marker import is_custom_state_missing
from raftkv.storage.disk import OsFileSystem
from raftkv.storage.identity import read_identity
from raftkv.testing import LocalCluster
from tests.support.releases import is_release_at_least, load_expected, parametrize_stores
from tools.harness.embedded import make_configs
from tools.harness.waiting import DEADLINE_S, block_until
from tools.harness.word_list import WordListMachine
from tools.release_files import (
    DJANGO_RUN,
    INTERVAL,
    RETENTION_DAYS,
    TRACEBACK,
    create_celery_beat,
    describe_keys,
    maybe_enqueue_for_django,
    paused_apscheduler,
    run_schedule,
)
from tools.release_samples import level_2, level_3, level_4

backups = pytest.mark.parametrize("name", ["backup.snap", "continuous"])
sources = pytest.mark.parametrize("name", ["n1", "backup.snap", "continuous"])


@contextmanager
def running(cluster: LocalCluster) -> Iterator[Client]:
    with cluster, cluster.client(timeout=DEADLINE_S) as client:
        yield client


def prepare_cluster(store: Path, name: str, directory: Path) -> LocalCluster:
    """Return a stopped cluster with a copy of the store's data directory, or with its restored backup."""
    source = shutil.copytree(store, directory / "store") / name
    cluster = LocalCluster(1, directory=directory, options=("--no-repair",))
    node = cluster.node("n1")
    if name == "n1":
        source.rename(node.data_dir)
    else:
        backup.restore(source, node.data_dir, node_id="n1", cluster=node.cluster)
    return cluster


def import_export(client: Client, store: Path) -> None:
    command = [*PROGRAM, "import", "keys", store / "export.jsonl", "--endpoints", client.endpoints[0]]
    subprocess.run(command, check=True)


def export_backup(source: Path) -> list[tuple[str, str]]:
    output = subprocess.check_output([*PROGRAM, "export", "--backup", source])
    return sorted((record["key"], record["value"]) for record in map(json.loads, output.splitlines()))


def check_store(client: Client, store: Path) -> None:
    """Check the keys, the lease, the lock, the schedules and the queues."""
    facts = load_expected(store)
    assert describe_keys(client) == facts["keys"]
    assert client.lease(client.get("leased").lease).lease
    assert client.lock_info("report").holder.fencing_token == facts["fencing_token"]
    assert [run.status for run in client.schedule_runs("report")] == ["succeeded"]

    queue = client.queue("mail")
    assert [(letter.id, letter.error) for letter in queue.dead_letters()] == [("job-1", "no such address")]
    with queue.get(wait=DEADLINE_S) as job:
        assert (job.id, job.value) == ("job-2", b"waiting")
    if is_release_at_least(store, "0.2.0"):
        check_paused_queue(client)
        check_schedulers(client, store)
        assert is_sync_message(client.get("synced/"))
    if is_release_at_least(store, "0.3.0"):
        check_failures_and_workers(client)
        check_enqueued_runs(client)
        check_types_of_settings(client)
    if is_release_at_least(store, "0.6.0"):
        check_job_controls(client)


def check_job_controls(client: Client) -> None:
    schedule = client.schedules()["cleanup"]
    assert schedule.paused_since is not None
    assert schedule.triggered_at is not None
    assert schedule.last_run.manual

    # A schedule starts over if the stored text of its interval changes.
    client.resume_schedule("cleanup")
    run_schedule(client, "cleanup", cron=INTERVAL)
    assert client.schedules()["cleanup"].cron == schedule.cron

    client.revoke(next(item.lease for item in client.scan("queues/{exports}/jobs/") if item.lease))
    with client.queue("exports").get(wait=DEADLINE_S) as job:
        assert (job.value, job.priority, job.attempt) == (b"successor", 7, 1)


def check_failures_and_workers(client: Client) -> None:
    for state in ("dead", "delayed"):
        (job,) = client.queue("bills").jobs(state)
        assert (job.error, job.traceback, job.attempts) == ("OSError: no bank", TRACEBACK, 1)
        assert job.worker.startswith("example:")
        assert job.started is not None
    (job,) = client.queue("videos").jobs("running")
    assert job.worker.startswith("example:")


def check_enqueued_runs(client: Client) -> None:
    schedule = client.schedules()["billing"]
    run = schedule.last_run
    assert (run.status, run.task, run.task_id) == ("enqueued", "shop.bill", "task-1")
    assert schedule.next_run == run.due + timedelta(seconds=1)
    assert not maybe_enqueue_for_django(client, DJANGO_RUN)
    assert maybe_enqueue_for_django(client, DJANGO_RUN + timedelta(seconds=1))


def check_types_of_settings(client: Client) -> None:
    class Untyped(BaseModel, extra="allow"):
        pass

    settings = LiveSettings(Untyped, client, "synced/").current.model_dump()
    assert settings == {
        "open": False,
        "limit": 10,
        "owner": None,
        "sizes": [1, 2],
        "label": "[1]",
        "salt": b"abc",
    }


def check_paused_queue(client: Client) -> None:
    queue = client.queue("reports")
    assert queue.stats().paused
    jobs = [(job.id, job.state, job.priority) for job in [*queue.jobs("dead"), *queue.jobs()]]
    assert jobs == [("job-0", "dead", 5), ("job-1", "waiting", 10), ("job-2", "delayed", -10)]


def check_schedulers(client: Client, store: Path) -> None:
    with paused_apscheduler(client) as scheduler:
        jobs = [(job.id, job.next_run_time.hour) for job in scheduler.get_jobs()]
    moved = [("moved", 6)] if is_release_at_least(store, "0.8.0") else []
    assert jobs == [*moved, ("nightly", 3)]
    beat = create_celery_beat(client)
    beat.tick()
    assert beat.schedule["report"].total_run_count > 0


def require_credentials(client: Client) -> None:
    client.roles.set("operator", [Permission(("admin",))])
    client.users.set("operator", roles=["operator"], password="for this test")
    with Client(client.endpoints, timeout=DEADLINE_S, user="operator", password="for this test") as operator:
        operator.users.require_credentials()


def check_accounts(client: Client, store: Path) -> None:
    """Check the users' credentials and permissions. Afterwards, ``client`` has no access."""
    facts = load_expected(store)
    assert {"ada", "bob"} <= {user.name for user in client.users.list()}
    require_credentials(client)
    for credentials in ({"token": facts["token"]}, {"user": "ada", "password": facts["password"]}):
        with Client(client.endpoints, timeout=DEADLINE_S, **credentials) as ada:
            assert ada.get("config/color").text == "blue"
            with pytest.raises(PermissionDenied):
                ada.put("config/color", "black")


@parametrize_stores("raft", "paxos")
def test_node_serves_all_data_from_data_directory_of_each_release(store: Path, tmp_path: Path) -> None:
    shutil.copytree(store / "n1", tmp_path / "n1")
    options = ("--consensus", store.name, "--no-repair")
    with running(LocalCluster(1, directory=tmp_path, options=options)) as client:
        check_store(client, store)
        retry = client.put("once", "1", idempotency_key="payment 1")
        assert retry.revision == client.get("once").mod_revision == load_expected(store)["keys"]["once"][1]
        versions = client.history.versions("config/color").versions
        assert [version.item.text for version in versions] == ["blue", "green", "red"]
        check_accounts(client, store)


@sources
@parametrize_stores("level-2", since="0.10.0")
def test_ttls_stored_results_and_jobs_of_each_release_are_kept(
    store: Path, name: str, tmp_path: Path
) -> None:
    with running(prepare_cluster(store, name, tmp_path)) as client:
        for prefix in ("snapshot/", "log/"):
            assert [client.get(prefix + key).ttl_s for key in ("visits", "session")] == [level_2.TTL_S] * 2
            assert level_2.take_stock(client, prefix).results[0].value == 9
        assert level_2.read_secret(client, "log/").results[0].value == b"log/" + level_2.ERASED_VALUE
        client.history.purge("log/secret")
        for prefix in ("snapshot/", "log/"):
            with pytest.raises(ResultsNotKept):
                level_2.read_secret(client, prefix)
            # The stored hashes show that this result has no value of the purged key.
            assert level_2.take_stock(client, prefix).results[0].value == 9
        assert describe_keys(client) == load_expected(store)["keys"]

        with paused_apscheduler(client) as scheduler:
            grace_times = {job.id: job.misfire_grace_time for job in scheduler.get_jobs()}
        assert grace_times == {"default": None, "chosen": 1}

        queue = client.queue("mail")
        (letter,) = queue.dead_letters()
        assert letter.id.startswith("job-1.dead-")
        assert (letter.value, letter.error) == (b"failed", "no such address")
        assert client.get(f"queues/{{mail}}/dead/{letter.id}") is not None
        assert queue.retry_dead_letter(letter.id)
        assert [job.value for job in queue.jobs()] == [b"waiting", b"failed"]


@parametrize_stores("level-2", since="0.10.0")
def test_export_of_each_release_imports_with_its_ttls(store: Path) -> None:
    records = map(json.loads, (store / "export.jsonl").read_text().splitlines())
    dates = {record["key"]: record["expires_at"] for record in records if "expires_at" in record}
    assert dates.keys() == {"snapshot/visits", "snapshot/session", "log/visits", "log/session"}
    with running(LocalCluster(1)) as client:
        import_export(client, store)
        for key, date in dates.items():
            remaining = datetime.fromisoformat(date) - datetime.now(UTC)
            assert client.get(key).remaining_s == pytest.approx(remaining.total_seconds(), abs=3_600)
        assert client.get("log/stock").lease is None


@backups
@parametrize_stores("level-2", since="0.10.0")
def test_backup_of_each_release_exports_the_expiry_times_of_its_store(store: Path, name: str) -> None:
    def parse_dates(lines: str) -> dict[str, float]:
        records = [record for record in map(json.loads, lines.splitlines()) if "expires_at" in record]
        return {record["key"]: datetime.fromisoformat(record["expires_at"]).timestamp() for record in records}

    output = subprocess.check_output([*PROGRAM, "export", "--backup", store / name], text=True)
    assert parse_dates(output) == pytest.approx(parse_dates((store / "export.jsonl").read_text()), abs=1)


def check_ttls_follow_calendar(client: Client, store: Path) -> None:
    records = map(json.loads, (store / "export.jsonl").read_text().splitlines())
    dates = {record["key"]: record.get("expires_at") for record in records}
    for prefix in ("snapshot/", "log/"):
        for name, ttl_s in (("visits", level_2.TTL_S), ("login", level_3.IMPORTED_TTL_S)):
            item = client.get(prefix + name)
            remaining = datetime.fromisoformat(dates[prefix + name]) - datetime.now(UTC)
            assert item.ttl_s == ttl_s
            assert item.remaining_s == pytest.approx(remaining.total_seconds(), abs=3_600)


@sources
@parametrize_stores("level-3", since="0.11.0")
def test_ttls_of_each_release_count_the_time_since_it_was_made(
    store: Path, name: str, tmp_path: Path
) -> None:
    with running(prepare_cluster(store, name, tmp_path)) as client:
        check_ttls_follow_calendar(client, store)
        assert describe_keys(client) == load_expected(store)["keys"]


@sources
@parametrize_stores("level-4", since="0.12.0")
def test_tenant_and_erasure_of_each_release_are_kept(store: Path, name: str, tmp_path: Path) -> None:
    facts = load_expected(store)
    with running(prepare_cluster(store, name, tmp_path)) as client:
        assert describe_keys(client) == facts["keys"]
        assert [user.limits["bytes"] for user in client.users.list()] == [level_4.MAX_BYTES]
        erased = client.history.versions(f"{level_4.ERASED_USER}name")
        assert erased.versions == ()
        if name == "n1":
            assert erased.removed == "purged"
            assert len(client.history.versions(f"{level_4.KEPT_USER}name").versions) == 2

        with pytest.raises(ResultsNotKept):
            level_4.read_name(client, level_4.ERASED_USER)
        # The stored hashes show that the other result has no value of this prefix.
        client.tenants.erase("other/")
        assert level_4.read_name(client, level_4.KEPT_USER).results[0].value == b"old"

        require_credentials(client)
        with Client(client.endpoints, timeout=DEADLINE_S, token=facts["token"]) as tenant:
            stats = tenant.queue(level_4.QUEUE).stats()
            assert (stats.max_running, stats.waiting) == (level_4.MAX_RUNNING, 1)
            with pytest.raises(PermissionDenied):
                tenant.get("config/color")


@parametrize_stores("level-4", since="0.12.0")
def test_interrupted_erasure_in_archive_of_each_release_finishes(store: Path, tmp_path: Path) -> None:
    copy = Path(shutil.copy(store / "erasing.sqlite", tmp_path))
    key = f"{level_4.KEPT_USER}name".encode()
    with closing(ArchiveFile(copy, read_identity(OsFileSystem(), store / "n1").cluster_id)) as archive:
        with pytest.raises(TimedOut, match="still erasing"):
            queries.read_key_history(archive, key, before=1_000, limit=10)
        continue_erasure(archive)
        assert queries.read_key_history(archive, key, before=1_000, limit=10) == []
        assert queries.find_key_gap(archive, key).is_purged
        assert len(queries.read_key_history(archive, b"config/color", before=1_000, limit=10)) == 2


@parametrize_stores("level-3", since="0.11.0")
def test_export_of_each_release_imports_with_its_whole_ttls(store: Path) -> None:
    with running(LocalCluster(1)) as client:
        import_export(client, store)
        check_ttls_follow_calendar(client, store)


@parametrize_stores("level-3", since="0.11.0")
def test_further_jobs_and_chosen_grace_times_of_each_release_are_kept(store: Path, tmp_path: Path) -> None:
    with running(prepare_cluster(store, "n1", tmp_path)) as client:
        for name in level_3.QUEUES:
            with client.queue(name).get(wait=DEADLINE_S) as job:
                assert (job.id, job.text) == ("job-1", f"by {name}")
        with paused_apscheduler(client) as scheduler:
            jobs = {
                job.id: (job.misfire_grace_time, job.has_chosen_grace_time) for job in scheduler.get_jobs()
            }
    assert jobs == {"default": (None, False), "chosen": (None, True)}


def check_evicted_archive(store: Path, tmp_path: Path) -> None:
    copy = Path(shutil.copy(store / "evicted.sqlite", tmp_path))
    last_order_revision = load_expected(store)["keys"]["orders/1"][1]
    with closing(ArchiveFile(copy, read_identity(OsFileSystem(), store / "n1").cluster_id)) as archive:
        changes = queries.read_key_history(archive, b"config/color", before=1_000, limit=10)
        assert [change.old and unpack_item(change.old).value for change in changes] == [b"red", None]
        assert queries.read_key_history(archive, b"orders/1", before=1_000, limit=10) == []
        state = archive.state
    assert state.find_overlapping_gaps(b"config/", b"config0", after_revision=0) == ()
    (gap,) = state.find_overlapping_gaps(b"orders/", b"orders0", after_revision=0)
    assert state.current_span.after_revision < gap.until_revision == last_order_revision
    assert state.complete_span.after_revision >= last_order_revision


@parametrize_stores("level-3", since="0.11.0")
def test_evicted_archive_of_each_release_has_spared_prefix_and_knows_its_gap(
    store: Path, tmp_path: Path
) -> None:
    check_evicted_archive(store, tmp_path)


@parametrize_stores("level-4", since="0.12.0")
def test_stale_entries_in_mixed_range_of_each_release_are_skipped(store: Path, tmp_path: Path) -> None:
    check_evicted_archive(store, tmp_path)


@parametrize_stores("raft", since="0.7.0")
def test_history_of_each_release_tells_stories_of_its_jobs(store: Path, tmp_path: Path) -> None:
    shutil.copytree(store / "n1", tmp_path / "n1")
    with running(LocalCluster(1, directory=tmp_path)) as client:
        cancelled, done = client.queue("orders").finished_jobs().stories
    assert (cancelled.id, cancelled.outcome) == ("job-2", "cancelled")
    assert [attempt.result for attempt in cancelled.attempts] == ["cancelled"]
    assert (done.id, done.outcome, done.value) == ("job-1", "done", b"paid")
    assert [(attempt.result, attempt.error) for attempt in done.attempts] == [
        ("failed", "no bank"),
        ("done", ""),
    ]


@parametrize_stores("raft", since="0.7.0")
def test_waiting_trigger_of_each_release_repeats_its_due_time(store: Path, tmp_path: Path) -> None:
    shutil.copytree(store / "n1", tmp_path / "n1")
    with running(LocalCluster(1, directory=tmp_path)) as client:
        (original,) = client.schedule_runs("invoices")
        assert client.trigger_schedule("invoices", due=original.due).joined
        run_schedule(client, "invoices")
        repeated, _ = client.schedule_runs("invoices")
    assert (repeated.due, repeated.manual, repeated.status) == (original.due, True, "succeeded")


@parametrize_stores("raft", "paxos")
def test_history_archive_of_each_release_is_readable(store: Path, tmp_path: Path) -> None:
    """A node would silently replace an archive that it can't read, so this test opens the file itself."""
    data = shutil.copytree(store / "n1", tmp_path / "n1")
    cluster_id = json.loads((data / "IDENTITY").read_text())["identity"]["cluster_id"]
    (path,) = data.glob("*.sqlite")
    with closing(ArchiveFile(path, cluster_id)) as archive:
        changes = queries.read_key_history(archive, b"config/color", before=1_000, limit=10)
    assert [change.old and unpack_item(change.old).value for change in changes] == [b"green", b"red", None]
    if is_release_at_least(store, "0.2.0"):
        copy = Path(shutil.copy(store / "lost-history.sqlite", tmp_path))
        with closing(ArchiveFile(copy, cluster_id)) as archive:
            queries.read_key_history(archive, b"config/color", before=1_000, limit=10)
            assert archive.loss is not None
            assert (archive.loss.cause, archive.loss.is_cluster_wide) == (LossCause.NEVER_RECEIVED, True)


@parametrize_stores("raft", since="0.9.0")
def test_merged_key_index_of_each_release_is_readable(store: Path, tmp_path: Path) -> None:
    copy = Path(shutil.copy(store / "merged-index.sqlite", tmp_path))
    with closing(apsw.Connection(str(copy))) as connection:
        assert connection.execute("SELECT count(*) FROM keys WHERE key = ?", (b"config/color",)).get == 3
    with closing(ArchiveFile(copy, read_identity(OsFileSystem(), store / "n1").cluster_id)) as archive:
        changes = queries.read_key_history(archive, b"config/color", before=1_000, limit=10)
    assert [change.old and unpack_item(change.old).value for change in changes] == [b"green", b"red", None]


@backups
@parametrize_stores("paxos")
def test_backup_of_each_release_passes_verification(store: Path, name: str, tmp_path: Path) -> None:
    backup.verify(shutil.copytree(store, tmp_path / "store") / name)


@backups
@parametrize_stores("raft")
def test_backup_of_each_release_restores_data_and_accounts(store: Path, name: str, tmp_path: Path) -> None:
    with running(prepare_cluster(store, name, tmp_path)) as client:
        check_store(client, store)
        check_accounts(client, store)


@backups
@parametrize_stores("sharded")
def test_sharded_backup_of_each_release_restores_both_groups_and_exports_all_keys(
    store: Path, name: str, tmp_path: Path
) -> None:
    source = shutil.copytree(store, tmp_path / "store") / name
    for group in ("g1", "g2"):
        backup.restore(source, tmp_path / group, node_id="n1", cluster="n1=127.0.0.1:9001", group=group)
    keys = load_expected(store)["keys"]
    assert export_backup(source) == [(key, bytes.fromhex(keys[key][0]).decode()) for key in sorted(keys)]


@parametrize_stores("raft")
def test_export_of_each_release_imports_with_same_values_and_content_types(store: Path) -> None:
    with running(LocalCluster(1)) as client:
        import_export(client, store)
        imported = describe_keys(client)
        keys = load_expected(store)["keys"]
    assert {"config/text", "count"} <= imported.keys()
    for key, (value, _, content_type) in imported.items():
        assert (value, content_type) == (keys[key][0], keys[key][2])


@parametrize_stores("raft")
def test_view_cache_file_of_each_release_is_readable(store: Path) -> None:
    items = ViewCacheFile(store / "view.json", "config/").read().items
    assert {key: item.text for key, item in items.items()} == {"config/color": "blue", "config/text": "grüße"}


@parametrize_stores("raft", since="0.4.0")
def test_continuous_backup_of_each_release_keeps_its_retention(store: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(store / "continuous", tmp_path / "continuous")
    retention = RetentionPeriodTracker(BackupBucket.from_url(str(copy)), inform=print, warn=pytest.fail)
    retention.initialize(requested_s=None)
    assert retention.duration_ms == RETENTION_DAYS * 86_400_000


@parametrize_stores("custom", since="0.4.0")
async def test_backup_of_each_release_restores_custom_state(store: Path, tmp_path: Path) -> None:
    (config,) = make_configs(tmp_path, 1)
    backup.restore(store / "backup.snap", config.data_dir, node_id="n1", cluster="n1=127.0.0.1:9001")
    async with Node(config, WordListMachine()) as node:
        await node.barrier()
        assert node.machine.words == ["one", "two"]


@parametrize_stores("custom", since="0.5.0")
async def test_data_directory_of_each_release_starts_only_with_its_state_machine(
    store: Path, tmp_path: Path
) -> None:
    shutil.copytree(store / "n1", tmp_path / "n1")
    (config,) = make_configs(tmp_path, 1)
    with pytest.raises(FatalNodeError, match="this node has a custom state machine"):
        async with Node(config):
            pass
    async with Node(config, WordListMachine()) as node:
        await node.barrier()
        assert node.machine.words == ["one", "two"]


@parametrize_stores("restored", since="0.4.0")
def test_restored_node_of_each_release_names_replaced_cluster(store: Path, tmp_path: Path) -> None:
    shutil.copytree(store / "n1", tmp_path / "n1")
    replaced_id = load_expected(store)["replaced_cluster_id"]
    with LocalCluster(1, directory=tmp_path) as cluster, urllib3.PoolManager(timeout=DEADLINE_S) as http:
        response = http.request(
            "GET", f"{cluster.endpoints}/v1/kv/count", headers={CLUSTER_HEADER: replaced_id}
        )
    assert replaced_id in response.json()["previous_cluster_ids"]


@parametrize_stores("raft", since="0.8.0")
def test_moved_apscheduler_job_of_each_release_returns_to_its_declared_times(
    store: Path, tmp_path: Path
) -> None:
    shutil.copytree(store / "n1", tmp_path / "n1")
    with running(LocalCluster(1, directory=tmp_path)) as client, paused_apscheduler(client) as scheduler:
        scheduler.resume()
        block_until(lambda: scheduler.get_job("moved").next_run_time.hour == 0, "the job is due at midnight")


@parametrize_stores("recovered", since="0.8.0")
def test_recovered_node_of_each_release_knows_which_cluster_to_fence(store: Path, tmp_path: Path) -> None:
    survivor = read_identity(OsFileSystem(), store.parent / "raft/n1")
    shutil.copytree(store / "n1", tmp_path / "n1")
    with running(LocalCluster(1, directory=tmp_path)) as client:
        assert client.get("config/color").text == "blue"
    assert read_identity(OsFileSystem(), tmp_path / "n1").recovered_from == survivor.cluster_id


@parametrize_stores("conflict", since="0.4.0")
def test_cluster_conflict_marker_of_each_release_is_recognized(store: Path) -> None:
    with pytest.raises(FatalNodeError, match="a member of the original cluster"):
        check_no_conflict_marker(OsFileSystem(), store)


@parametrize_stores("log-conflict", since="0.9.0")
def test_log_conflict_marker_of_each_release_is_recognized(store: Path) -> None:
    with pytest.raises(FatalNodeError, match=r"lack committed entries that this node has \(entry 7 of term"):
        check_no_conflict_marker(OsFileSystem(), store)


@parametrize_stores("missing-state", since="0.12.0")
def test_missing_custom_state_marker_of_each_release_is_recognized(store: Path) -> None:
    assert is_custom_state_missing(OsFileSystem(), store)
