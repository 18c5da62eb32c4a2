"""Coordinators on a real PostgreSQL server, with real slices in one process: takeovers, outages and fencing."""

import asyncio
import contextlib
import time
from typing import Any

import pytest

from actors.broker.clients.admin_client import admin_of
from actors.broker.runtime import following
from actors.broker.runtime.following import announce
from actors.broker.runtime.start import start_coordinator
from actors.broker.startup.run_files import RunFile
from actors.broker.storage import store_calls
from actors.broker.storage.database import Fenced
from actors.broker.storage.lease import Candidate, ClusterEnded, find_coordinator, run_id
from actors.broker.storage.shared_store import read_document
from actors.broker.supervision import lease_succession, remote_standby
from actors.broker.supervision.lease_succession import LeaseSuccession
from actors.broker.supervision.succession import StandbyActors
from cluster import connect
from cluster.coordinator.machine import Coordinator
from cluster.errors import KittiwakeError
from cluster.messages import COORDINATOR_PEER, MATCHER, Died, Heartbeat, Peer, Send, Tick
from tests.integration.actors.broker.storage.contract.conftest import configured, proxied, proxy  # noqa: F401
from tests.support.brokers.shells import LOOPBACK, SECRET, Sockets
from tests.support.conversation import conversation
from tests.support.metrics.verdict import waiting_lines
from tests.support.waiting import until

MATCHER_0 = Peer(MATCHER, 0)
NEVER_MS = 10**9


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    """Shorten all pauses. A lease expires only in the tests that call `expire`."""
    for name, value in (("RENEW_MS", 20), ("READ_MS", 10), ("expiry_ms", lambda _: NEVER_MS), ("FIRST_DELAY_MS", 0)):
        monkeypatch.setattr(lease_succession, name, value)
    monkeypatch.setattr(lease_succession, "REDIAL_S", 0.01)
    monkeypatch.setattr(store_calls, "RETRY_S", 0.01)
    monkeypatch.setattr(remote_standby, "LOST_RENEWALS", NEVER_MS)
    monkeypatch.setattr(following, "LOOKUP_S", 0.02)
    monkeypatch.setattr(following, "EXIT_S", 0)


def expire(monkeypatch):
    monkeypatch.setattr(lease_succession, "expiry_ms", lambda _: 50)


async def nothing():
    pass


class Process:
    """One coordinator process. `exits` has the reasons for which it would have exited."""

    def __init__(self, cluster, name, config=None, secret=SECRET):
        self.cluster, self.exits, self.shell, self.store = cluster, [], None, None
        own = Candidate(name, f"node of {name}", LOOPBACK, 1)
        self.succession = LeaseSuccession(config or cluster.config, secret, own, self.exits.append)
        self.spawn, self.stop, self.kill = cluster.spawn, cluster.stop, cluster.kill
        cluster.processes.append(self)

    def persist(self, memory, entry):
        return self.store.write(memory, entry)

    async def lead(self, announces=True):
        """Do what `ActiveCoordinator.begin` does, without Ray, and wait until the cluster serves."""

        def supervisor(shell, address):
            self.shell = self.cluster.shells[COORDINATOR_PEER] = shell
            self.cluster._address = address
            self.succession.begin(address, shell.store_wait)
            return self

        self.store, self.term = await self.succession.open_store(fresh=False)
        stored, history = self.store.read()
        self.machine = Coordinator(self.cluster.config, stored, history, now_ms=time.monotonic_ns() // 1_000_000)
        _, address = await start_coordinator(
            self.machine, SECRET, host=LOOPBACK, incarnation=self.term, supervisor=supervisor, failed=self.exits.append
        )
        self.admin = admin_of(RunFile("test", 0, *address, SECRET.hex(), []))
        if announces and stored is not None:
            await announce(self.shell, stored.view.members, address)
        await until(lambda: self.machine.calm and not self.store.pending)

    def stop_renewing(self):
        self.succession._renewing.cancel()

    async def crash(self):
        if self.succession._renewing is not None:
            self.stop_renewing()
        if self.shell is not None and not self.shell.is_stopped:
            await self.shell.stop()


@contextlib.asynccontextmanager
async def serving(config, first_config=None):
    """Yield a cluster and its first coordinator, which may reach the store through another URL."""
    cluster: Any = Sockets(config, config.directory)
    cluster.processes = []
    try:
        first = Process(cluster, "first", first_config)
        await first.succession.take_first()
        await first.lead()
        yield cluster, first
    finally:
        cluster.shells.pop(COORDINATOR_PEER, None)
        await cluster.close()
        for process in cluster.processes:
            if process.shell is not None:
                await process.shell.stop()
            await process.crash()
            await process.succession.release()
            if process.store is not None:
                process.store.close()


@pytest.fixture
def config(tmp_path, store_url):
    return configured(tmp_path, store_url)


async def delivers(process):
    (door,) = [row["client_address"] for row in process.machine.status()["members"] if row["client_address"]]
    async with connect(f"kittiwake://{door}") as client:
        subscription = await client.subscribe("n > 0")
        await client.publish({"n": 1})
        return (await anext(subscription)).attributes == {"n": 1}


@pytest.mark.full
@conversation
async def test_slices_leave_a_deposed_coordinator_that_is_still_running(config, proxy, proxied, monkeypatch):  # noqa: F811
    monkeypatch.setattr(following, "LOOKUP_S", 1000)
    async with serving(config, proxied) as (cluster, first):
        before = dict(cluster.incarnations)
        second = Process(cluster, "second")
        expire(monkeypatch)
        with proxy.cut():
            first.shell.dispatch(Died(MATCHER_0, before[MATCHER_0], "a wrong guess"))
            assert await second.succession.follow(nothing)
            assert second.succession.silent_node == "node of first"
            await second.lead()
            assert first.exits == []
        await until(lambda: len(first.exits) == 2)
        assert all(isinstance(reason, Fenced) for reason in first.exits), "neither its renewal nor its write"
        assert (second.term, cluster.incarnations, cluster.failures) == (2, before, [])
        lanes = cluster.shells[MATCHER_0].lanes
        lanes.follow_coordinator(1, LOOPBACK, 1)
        assert lanes.links[COORDINATOR_PEER].member.port == cluster._address[1], "a lower term is ignored"
        assert await delivers(second)


@pytest.mark.full
@conversation
async def test_an_exit_needs_no_expiry_and_slices_find_the_successor_in_the_store(config):
    async with serving(config) as (cluster, first):
        before = dict(cluster.incarnations)
        second = Process(cluster, "second")
        waiting = asyncio.create_task(second.succession.follow(nothing))
        await until(lambda: any(peer.layer == "operator" for peer in first.shell.lanes.links))
        assert not waiting.done()
        await first.crash()
        assert await waiting
        assert second.succession.silent_node is None
        await second.lead(announces=False)
        assert find_coordinator(config, SECRET) == (2, *cluster._address, "second")
        assert (cluster.incarnations, cluster.failures) == (before, [])


@pytest.mark.full
@conversation
async def test_a_restarted_holder_takes_over_at_once_even_if_the_answer_is_lost(config, proxy, proxied):  # noqa: F811
    async with serving(config) as (cluster, first):
        await first.crash()
        again = Process(cluster, "first", proxied)
        take = again.succession._table.take
        again.succession._table.take = lambda *arguments: (proxy.lose_answer(), take(*arguments))[1]
        assert await asyncio.to_thread(again.succession.is_running)
        assert await again.succession.follow(nothing)
        await again.lead()
        assert (again.term, proxy.lost) == (2, 1)


@pytest.mark.full
@pytest.mark.parametrize("outage", ["cut", "silent"])
def test_an_outage_of_the_store_replaces_nothing_and_announces_nothing(config, proxy, proxied, monkeypatch, outage):  # noqa: F811
    monkeypatch.setattr(store_calls, "SLOW_S", 0.05)

    @conversation
    async def story():
        async with serving(config, proxied) as (cluster, first):
            before = dict(cluster.incarnations)
            with getattr(proxy, outage)():
                await until(lambda: waiting_lines(first.machine.status()))
                scaling = asyncio.create_task(first.admin.scale(exit_points=2))
                await until(lambda: first.machine.operation(1))
                first.shell.dispatch(Tick(first.machine._shared.now_ms + 10**7))
                (line,) = waiting_lines(await first.admin.status())
                assert line.endswith("waiting for PostgreSQL: coordinator")
                assert cluster.incarnations == before
                assert not scaling.done()
            assert (await scaling)["state"] == "done"
            await until(lambda: not waiting_lines(first.machine.status()))
            assert before.items() < cluster.incarnations.items()
            assert first.exits == cluster.failures == []

    story()


@conversation
async def test_a_replaced_slice_is_ignored_at_once_then_refused_and_ends(config, proxy, proxied):  # noqa: F811
    async with serving(config, proxied) as (cluster, first):
        first.kill = lambda *_: None  # its machine is out of reach
        stale = cluster.shells[MATCHER_0]
        with proxy.silent():
            first.shell.dispatch(Died(MATCHER_0, cluster.incarnations[MATCHER_0], "cut off"))
            stale.perform([Send(COORDINATOR_PEER, Heartbeat({"stale": 1}))])
            await first.admin.status()
            assert first.machine._shared.records[MATCHER_0].counters == {}
            assert not stale.is_stopped
        await until(lambda: cluster.failures and first.machine.calm)
        assert [str(reason) for reason in cluster.failures] == ["the coordinator has replaced this slice"]
        assert stale.is_stopped
        assert await delivers(first)


@pytest.mark.full
@conversation
async def test_one_of_two_standbys_takes_over_and_the_other_follows_it(config):
    async with serving(config) as (cluster, first):
        standbys = [Process(cluster, name) for name in ("second", "third")]
        waiting = {asyncio.create_task(one.succession.follow(nothing)): one for one in standbys}
        for term in (2, 3):
            await until(lambda: sum(peer.layer == "operator" for peer in first.shell.lanes.links) == len(waiting))  # noqa: B023
            await first.crash()
            (won,), _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            first = waiting.pop(won)
            await first.lead()
            assert (won.result(), first.term, first.exits) == (True, term, [])
        assert await delivers(first)


@pytest.mark.full
@conversation
async def test_a_handover_waits_for_a_standby_on_another_machine(config):
    async with serving(config) as (cluster, first):
        actors = StandbyActors(str, None, None, list, lambda: ["node of second"], lambda: False, lambda _: None)
        keeping = asyncio.create_task(first.succession.keep_standby(actors))
        await asyncio.sleep(0)
        assert not first.succession.hand_over()
        second = Process(cluster, "second")
        waiting = asyncio.create_task(second.succession.follow(nothing))
        await until(first.succession.hand_over)
        assert await waiting
        await second.lead()
        assert [str(reason) for reason in first.exits] == ["handed over"]
        keeping.cancel()


@pytest.mark.full
@conversation
async def test_a_second_cluster_starts_only_after_the_first_has_crashed_and_ends_its_slices(config, monkeypatch):
    async with serving(config) as (cluster, first):
        with pytest.raises(KittiwakeError, match=r"another cluster named .* is running on this store"):
            await Process(cluster, "coordinator", secret=b"other").succession.take_first()
        await first.crash()
        expire(monkeypatch)
        await Process(cluster, "coordinator", secret=b"other").succession.take_first()
        assert not await Process(cluster, "standby of the first").succession.follow(nothing)
        await until(lambda: len(cluster.failures) == len(cluster.incarnations))
        assert all(isinstance(reason, ClusterEnded) for reason in cluster.failures)


@conversation
async def test_after_a_shutdown_no_standby_takes_over_and_the_next_cluster_starts_at_once(config):
    async with serving(config) as (cluster, first):
        waiting = asyncio.create_task(Process(cluster, "second").succession.follow(nothing))
        await first.succession.end()
        assert not await waiting
        successor = Process(cluster, "coordinator", secret=b"next")
        starting = asyncio.create_task(successor.succession.take_first())
        with pytest.raises(ClusterEnded, match="has been stopped"):
            await asyncio.to_thread(find_coordinator, config, SECRET)
        await first.succession.release()
        await starting
        assert successor.succession._held.term == 2
        cluster.processes.remove(first)
        await first.shell.stop()
        first.store.close()


@pytest.mark.full
@conversation
async def test_a_replacement_requests_the_stop_and_fences_a_predecessor_that_does_not_obey(config, monkeypatch):
    monkeypatch.setattr(lease_succession, "PREDECESSOR_S", 0.05)
    async with serving(config) as (cluster, first):
        with pytest.raises(KittiwakeError, match="another cluster"):
            await Process(cluster, "coordinator", secret=b"late").succession.take_first("an earlier run")
        await Process(cluster, "coordinator", secret=b"next").succession.take_first(run_id(SECRET))
        assert read_document(config, "stop") == run_id(SECRET).encode()  # as all releases expect it
        await until(lambda: first.exits)
        assert isinstance(first.exits[0], Fenced)
