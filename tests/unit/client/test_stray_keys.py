"""Tests that recipes ignore the keys that an application stores below their prefixes."""

import pytest

from raftkv import AsyncClient
from tests.support.client.scheduled_report import NAME, PREFIX, Report, listed, sleep_until


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    "key",
    ["cursor", "controls/x", "runs/x", "runs/000000000000", "runs/-00000000099", "runs/202701031200"],
)
async def test_schedule_ignores_and_keeps_stray_key(client: AsyncClient, key: str) -> None:
    await client.put(PREFIX + key, "page-7")
    async with Report().scheduler(client):
        await sleep_until(11)
    assert [run.status for run in await client.schedule_runs(NAME)] == ["succeeded"]
    assert not (await listed(client)).failed
    assert (await client.get(PREFIX + key)).value == b"page-7"


async def test_copy_of_run_record_is_not_listed(client: AsyncClient) -> None:
    async with Report().scheduler(client):
        await sleep_until(11)
    key = f"{PREFIX}runs/000000000001"
    await client.put(f"{key}.bak", (await client.get(key)).value)
    assert len(await client.schedule_runs(NAME)) == 1


async def test_page_of_stray_keys_does_not_hide_trigger(client: AsyncClient) -> None:
    for number in range(100):
        await client.put(f"{PREFIX}controls/{number}", "1")
    report = Report()
    async with report.scheduler(client):
        await client.trigger_schedule(NAME)
        await sleep_until(5)
    assert [run.manual for run in report.runs] == [True]


@pytest.mark.parametrize("key", ["workers/notes", "workers/2027"])
async def test_stray_key_gets_no_partitions(client: AsyncClient, key: str) -> None:
    await client.put("partitions/{jobs}/" + key, "page-7")
    async with client.partitions("jobs", 2) as partitions:
        assert (await anext(partitions.rounds())).keys() == {0, 1}


async def test_stray_key_does_not_prevent_new_partition_count(client: AsyncClient) -> None:
    await client.put("partitions/{jobs}/workers/notes", "page-7")
    for count in (2, 3):
        async with client.partitions("jobs", count) as partitions:
            assert len(await anext(partitions.rounds())) == count


@pytest.mark.parametrize("key", ["notes", "waiting/notes", "waiting/2027", "zone"])
async def test_stray_key_uses_no_permit(client: AsyncClient, key: str) -> None:
    await client.put("rate-limiters/{api}/60000ms/" + key, "page-7")
    limiter = client.rate_limiter("api", rate=1, per=60)
    assert await limiter.retry_after() == 0
    assert await limiter.try_acquire()
    assert await limiter.retry_after() == pytest.approx(60, abs=2)
