"""Tests for long waits in locks, elections and watches, under ``simulate``'s faults and proxies."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import get_args

import pytest

from raftkv import AsyncClient, LockHeld, NoQuorum, Unreachable
from raftkv.sim.programs import faults
from raftkv.sim.world.sockets import ProxyConfig, ProxyIdleAction
from raftkv.testing import Sim, SimulationFailed, simulate
from tests.support.programs.faults import inject_single_fault
from tests.support.scale import sample_case_rows, scaled

HOUR_S = 3600
TTL_S = 10
OUTAGES_S = 180  # longer than any run of overlapping faults in a seed
SOON_S = 10  # without faults, or with a single one that the cluster tolerates

without_faults = simulate(replay="0:none", duration="1h")
behind_proxies = pytest.mark.parametrize(
    ("idle_s", "manner"),
    sample_case_rows([(idle_s, manner) for idle_s in (2, 15) for manner in get_args(ProxyIdleAction)], 4),
)


def use_proxy(sim: Sim, idle_s: float, manner: ProxyIdleAction) -> None:
    sim._run.sockets.proxy = ProxyConfig(sim._run.processes, idle_s * 1000, manner)


async def restart_one_by_one(sim: Sim) -> None:
    for server in sim._run.cluster.servers.values():
        sim._run.world.call_later(0.0, server.kill)
        sim._run.world.call_later(1000.0, server.start)
        await asyncio.sleep(6)


async def within(limit_s: float, condition: Callable[[], object]) -> None:
    for _ in range(round(limit_s * 10)):
        if not condition():
            await asyncio.sleep(0.1)
    assert condition(), f"not within {limit_s} s"


def start_lock_waiters(sim: Sim, names: str, **options: float) -> list[str]:
    """Start processes that request a lock, in order. Return a live list of those that have acquired it."""
    acquired: list[str] = []

    async def waiter(client: AsyncClient, name: str) -> None:
        await asyncio.sleep(7 * names.index(name))
        async with client.lock("job", ttl=30, **options):
            acquired.append(name)

    for name in names:
        sim.process(name, waiter, name)
    return acquired


# -- with the faults of seeds --------------------------------------------------------------------------------


@pytest.mark.deep
@simulate(seeds=scaled(2), duration="2h")
async def test_leadership_gaps_stay_bounded_during_two_hours_of_faults(sim: Sim) -> None:
    led_s: list[float] = []

    async def host(client: AsyncClient) -> None:
        async with client.campaign("report", ttl=TTL_S) as leadership:
            led_s.append(sim.now)
            while sim.now < 2 * HOUR_S:
                await asyncio.sleep(30)
                leadership.check()
                led_s.append(sim.now)

    for name in "ab":
        sim.process(name, host)
    sim.always(lambda: len(led_s) < 2 or led_s[-1] - led_s[-2] < 30 + OUTAGES_S)
    sim.eventually(lambda: sum(at_s > 2 * HOUR_S for at_s in led_s) >= 2)


@pytest.mark.deep
@simulate(seeds=scaled(2), duration="80m")
async def test_watchers_see_change_after_one_idle_hour(sim: Sim) -> None:
    seen_s: dict[str, float] = {}

    async def follow(client: AsyncClient, how: str) -> None:
        await WATCHERS[how](client)
        seen_s[how] = sim.now

    for how in WATCHERS:
        sim.process(how, follow, how)
    await asyncio.sleep(HOUR_S)
    await change_everything(sim.client())
    changed_s = sim.now
    sim.eventually(lambda: len(seen_s) == len(WATCHERS) and max(seen_s.values()) < changed_s + OUTAGES_S)


async def by_watch(client: AsyncClient) -> None:
    await anext(aiter(client.watch("config/k", from_revision=1)))


async def by_view(client: AsyncClient) -> None:
    async with client.view("config/") as view:
        while not view:
            await view.changed()


async def by_poll(client: AsyncClient) -> None:
    assert await client.poll("config/k", since=0, wait="3h") is not None


async def by_observing(client: AsyncClient) -> None:
    leaders = client.observe("boss")
    assert await anext(leaders) or await anext(leaders), "a state was repeated"


async def by_instances(client: AsyncClient) -> None:
    instances = client.follow_instances("web")
    assert await anext(instances) or await anext(instances), "a state was repeated"


WATCHERS = {
    "watch": by_watch,
    "view": by_view,
    "poll": by_poll,
    "observe": by_observing,
    "instances": by_instances,
}


async def change_everything(client: AsyncClient) -> None:
    await client.put("config/k", "v")
    await client.campaign("boss", ttl="10m").acquire()
    await client.register("web", "10.0.0.7:80", ttl="10m").start()


# -- with chosen faults --------------------------------------------------------------------------------------


@pytest.mark.slow
@behind_proxies
@without_faults
async def test_lock_waiters_keep_their_order_through_proxies_and_restarts(
    sim: Sim, idle_s: float, manner: ProxyIdleAction
) -> None:
    use_proxy(sim, idle_s, manner)
    async with sim.client().lock("job", ttl=60) as lock:
        acquired = start_lock_waiters(sim, "abc")
        await asyncio.sleep(40)
        await restart_one_by_one(sim)
        await asyncio.sleep(11)
        assert (await sim.client().lock_info("job")).waiters == 3
        # A waiter's fencing token is the revision at which it was queued, and waiting writes nothing.
        assert (await sim.client().read("k")).revision == lock.fencing_token + 3
    await within(3 * SOON_S, lambda: acquired == ["a", "b", "c"])


@pytest.mark.deep
@without_faults
async def test_lock_waiters_keep_their_order_after_ten_minute_wait(sim: Sim) -> None:
    async with sim.client().lock("job", ttl=60):
        acquired = start_lock_waiters(sim, "abc")
        await asyncio.sleep(603)  # nodes limit the wait of one request
    await within(SOON_S, lambda: acquired == ["a", "b", "c"])


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hangs", "is cut off from the others"])
@without_faults
async def test_waiter_acquires_lock_when_its_node_hangs_or_is_partitioned(sim: Sim, fault: str) -> None:
    cluster = sim._run.cluster
    fencing_tokens = list[int]()
    node = next(server for server in cluster.servers.values() if not server.is_leader)
    others = [url for url in cluster.endpoints if node.name not in url]

    async def waiter(_: AsyncClient) -> None:
        client = AsyncClient([f"http://{node.name}:2", *others], learn=False)
        async with client.lock("job", ttl=TTL_S) as lock:
            fencing_tokens.append(lock.fencing_token)

    async with AsyncClient(others, learn=False).lock("job", ttl=60):
        sim.process("waiter", waiter)
        await asyncio.sleep(21)
        if fault == "hangs":
            node.pause()
        else:
            cluster.network.cut_links(cluster.network.node_links(node.name))
    await within(SOON_S, lambda: fencing_tokens)


@pytest.mark.slow
@behind_proxies
@without_faults
async def test_lock_wait_behind_proxy_times_out_on_time_and_leaves_queue(
    sim: Sim, idle_s: float, manner: ProxyIdleAction
) -> None:
    waited_s = []

    async def waiter(client: AsyncClient) -> None:
        started_s = sim.now
        with suppress(LockHeld):
            await client.lock("job", wait=40).acquire()
        waited_s.append(sim.now - started_s)

    use_proxy(sim, idle_s, manner)
    async with sim.client().lock("job", ttl=60):
        sim.process("waiter", waiter)
        await within(40 + SOON_S, lambda: waited_s)
        assert waited_s[0] >= 40
        assert (await sim.client().lock_info("job")).waiters == 0


@pytest.mark.slow
@without_faults
async def test_lock_waiter_survives_outage_shorter_than_its_lease(sim: Sim) -> None:
    world = sim._run.world
    async with sim.client().lock("job", ttl=60) as lock:
        acquired = start_lock_waiters(sim, "a")
        await asyncio.sleep(21)
        for server in sim._run.cluster.servers.values():
            world.call_later(0.0, server.kill)
            world.call_later(15_000.0, server.start)
        await asyncio.sleep(25)
        assert (await sim.client().read("k")).revision == lock.fencing_token + 1
    await within(SOON_S, lambda: acquired)


@pytest.mark.slow
@behind_proxies
@without_faults
async def test_watchers_see_change_despite_proxy_timeouts_and_restarts(
    sim: Sim, idle_s: float, manner: ProxyIdleAction
) -> None:
    done = set()

    async def follow(client: AsyncClient, how: str) -> None:
        try:
            await WATCHERS[how](client)
        except (Unreachable, NoQuorum) as error:
            pytest.fail(f"{how} has given up: {error}")
        done.add(how)

    use_proxy(sim, idle_s, manner)
    for how in WATCHERS:
        sim.process(how, follow, how)
    await asyncio.sleep(30)
    await restart_one_by_one(sim)
    assert not done
    await change_everything(sim.client())
    # A stream that was dropped is noticed by its missing heartbeats. It sends nothing, so it gets no reset.
    await within(SOON_S + (30 if manner in ("drops", "resets") else 0), lambda: done == set(WATCHERS))
    await revoke_all_leases(sim.client())


async def revoke_all_leases(client: AsyncClient) -> None:
    for lease in await client.leases():
        await client.revoke(lease.lease)


@pytest.mark.slow
@without_faults
async def test_poll_without_revision_sees_change_made_between_its_requests(sim: Sim) -> None:
    results = []

    async def poller(client: AsyncClient) -> None:
        results.append(await client.poll("k", wait=120))

    use_proxy(sim, 2, "drops")
    sim.process("poller", poller)
    await asyncio.sleep(3)
    put = await sim.client().put("k", "v")
    await within(SOON_S, lambda: results)
    assert results[0] is not None
    assert results[0].revision == put.revision


# -- the fault -----------------------------------------------------------------------------------------------


@pytest.mark.deep
def test_simulate_injects_proxy_that_returns_504_on_idle_connection() -> None:
    @simulate(seeds=30, duration=1)
    async def test(sim: Sim) -> None:
        async def idle(_: AsyncClient) -> None:
            proxy = sim._run.sockets.proxy
            if proxy is not None and proxy.idle_action == "answers":
                reader, writer = await asyncio.open_connection("n1", 2)
                writer.write(b"GET /v1/kv/k?wait=60s HTTP/1.1\r\nHost: n1\r\n\r\n")
                assert b"<html>" not in await reader.read(1000)

        sim.process("a", idle)
        await asyncio.sleep(0 if sim._run.faults._faults_by_occurrence.get(("start", 1)) is None else 61)

    with pytest.raises(SimulationFailed, match=r"(?s)with 1 fault.*A proxy answers 504 on connections"):
        test()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["balancer", "foreign_server"])
def test_counter_stays_exact_when_load_balancer_or_non_raftkv_server_is_injected(
    monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    inject_single_fault(monkeypatch, "commit", "kill_leader")
    monkeypatch.setattr(faults, f"_{kind.upper()}_PROBABILITY", 1)
    monkeypatch.setattr(faults, "_FOREIGN_SERVER_TRIGGERS", ("step",))
    injected = set[str]()

    @simulate(seeds=scaled(3), duration=10)
    async def test(sim: Sim) -> None:
        async def count(client: AsyncClient) -> None:
            for number in range(1, 6):
                assert (await client.increment("n", timeout=120)).value == number
            injected.update(fault.kind for fault in sim._run.faults.injected)

        sim.process("a", count)

    test()
    assert kind in injected
