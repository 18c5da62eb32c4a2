"""The supervisor, with Ray mocked: it reports crashes and failed starts with reasons, but not requested stops."""

import asyncio
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from actors.broker.listener.client_socket import MOVED_LINGER_S
from actors.broker.storage.store import CoordinatorStore
from actors.broker.supervision import supervisor as module
from actors.broker.supervision.spare_pools import SparePools
from actors.broker.supervision.supervisor import RaySupervisor
from cluster.client.connection import FORMER_S
from cluster.messages import EXIT_POINT, MATCHER, Died, Event, Loads, Peer, SpawnFailed
from tests.support.conversation import conversation
from tests.support.waiting import deadline, until

PEER = Peer(MATCHER, 3)
OTHER = Peer(EXIT_POINT, 0)
HERE = "10.0.0.1"


class Method:
    """A fake remote method that blocks until the test sets its result."""

    def __init__(self, name: str, calls: list[str]) -> None:
        self._name, self._calls = name, calls
        self.result: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def remote(self, *_: object) -> asyncio.Future[None]:
        self._calls.append(self._name)
        return self.result


class Actor:
    """A fake actor. `calls` records its method calls in order."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.last = Method("last", self.calls)
        self.stop = Method("stop", self.calls)
        self.flushed = Method("flushed", [])
        self.flushed.result.set_result(None)


class Bench:
    """A supervisor, the events it sent to the coordinator's shell, and its fake actors by name.

    starting: an exception for a role's `start` to raise, or None. held: blocks `start` until released.
    """

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.monkeypatch = monkeypatch
        self.told: list[Event] = []
        self.actors: dict[str, Actor] = {}
        self.started: list[tuple[Peer, int, str]] = []
        self.killed: list[Actor] = []
        self.signals: list[tuple[int, int]] = []
        self.making: Exception | None = None
        self.starting: Exception | None = None
        self.held: asyncio.Event | None = None
        self._loop = asyncio.get_running_loop()
        self.store = CoordinatorStore(directory / "coordinator.db")
        monkeypatch.setattr(module, "LOADING_S", 0.0)
        monkeypatch.setattr(module, "_find", self._find)
        monkeypatch.setattr(module, "_kill", self.killed.append)
        monkeypatch.setattr(module, "_is_slice_actor", lambda pid: pid == 77)
        monkeypatch.setattr(os, "kill", lambda pid, number: self.signals.append((pid, number)))
        self.supervisor = RaySupervisor(
            self,
            self.store,
            self._make,
            self._start,
            HERE,
            SparePools(0, 1, self._make, self.killed.append, lambda: True),
        )  # type: ignore[arg-type]

    def dispatch(self, event: Event) -> None:
        """Record an event in place of the coordinator's shell."""
        self.told.append(event)

    def _make(self, name: str, node: str) -> Any:
        if self.making is not None:
            raise self.making
        return self._on_loop(lambda: self.actors.setdefault(name, Actor()))

    def _find(self, name: str) -> Any:
        if name not in self.actors:
            raise ValueError(f"no actor {name}")
        return self.actors[name]

    def _on_loop(self, work: Callable[[], Actor]) -> Actor:
        """Run `work` on the event loop's thread, which owns the futures. Called from another thread."""

        async def made() -> Actor:
            return work()

        return asyncio.run_coroutine_threadsafe(made(), self._loop).result()

    async def _start(self, actor: Any, peer: Peer, incarnation: int, client_address: str, process: str) -> None:
        if self.held is not None:
            await self.held.wait()
        if self.starting is not None:
            raise self.starting
        self.started.append((peer, incarnation, client_address))

    async def settle(self) -> None:
        """Wait until the only remaining tasks are those blocked on an actor."""
        watches = lambda: sum("last" in actor.calls and not actor.last.result.done() for actor in self.actors.values())  # noqa: E731
        async with deadline():
            while len(self.supervisor._tasks) > watches():
                await asyncio.sleep(0)

    def actor(self, incarnation: int = 9) -> Actor:
        return self.actors[f"matcher-3-{incarnation}"]


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], Bench]:
    """Return a factory for the harness, to be called inside a running event loop."""
    return lambda: Bench(tmp_path, monkeypatch)


def going(work: Callable[[Bench], Any]) -> Callable[..., None]:
    """Run a test on an event loop with a `Bench`, and check that nothing is left running."""

    def test(bench: Callable[[], Bench]) -> None:
        @conversation
        async def within() -> None:
            made = bench()
            try:
                await work(made)
            finally:
                for task in list(made.supervisor._tasks):
                    task.cancel()
                await asyncio.sleep(0)
                made.store.close()

        within()

    test.__name__ = work.__name__
    return test


@going
async def test_a_process_that_ends_by_itself_has_died(bench: Bench) -> None:
    bench.supervisor.spawn(PEER, 9, "host:7400")
    await bench.settle()
    assert bench.started == [(PEER, 9, "host:7400")]
    assert bench.actor().calls == ["last"]
    assert bench.told == []
    bench.actor().last.result.set_exception(RuntimeError("The actor died unexpectedly\nand a long story"))
    await bench.settle()
    assert bench.told == [Died(PEER, 9, "The actor died unexpectedly")]


@going
async def test_a_process_that_was_stopped_has_not_died(bench: Bench) -> None:
    bench.supervisor.spawn(PEER, 9, "")
    await bench.settle()
    bench.supervisor.stop(PEER, 9)
    bench.actor().stop.result.set_result(None)
    await bench.settle()
    bench.actor().last.result.set_exception(RuntimeError("killed"))
    await bench.settle()
    assert bench.told == []
    assert bench.actor().calls == ["last", "stop"]
    assert bench.killed == [bench.actor()]


async def stop_with_unread_sockets(bench: Bench) -> Actor:
    bench.supervisor.spawn(PEER, 9, "")
    await bench.settle()
    actor = bench.actor()
    actor.flushed = Method("flushed", actor.calls)
    actor.stop.result.set_result(None)
    bench.supervisor.stop(PEER, 9)
    await until(lambda: "flushed" in actor.calls or bench.killed)
    return actor


@going
async def test_a_stopped_process_is_killed_only_when_its_clients_have_read(bench: Bench) -> None:
    actor = await stop_with_unread_sockets(bench)
    assert bench.killed == []
    actor.flushed.result.set_result(None)
    await bench.settle()
    assert bench.killed == [actor]


@going
async def test_the_wait_for_the_clients_has_a_limit(bench: Bench) -> None:
    assert module.FLUSH_S > MOVED_LINGER_S >= FORMER_S
    bench.monkeypatch.setattr(module, "FLUSH_S", 0.01)
    actor = await stop_with_unread_sockets(bench)
    await bench.settle()
    assert bench.killed == [actor]


@going
async def test_the_end_of_the_cluster_kills_a_process_that_waits_for_its_clients(bench: Bench) -> None:
    actor = await stop_with_unread_sockets(bench)
    await bench.supervisor.close([])
    assert bench.killed == [actor]


@going
async def test_a_start_that_fails_is_reported_with_the_first_line_of_its_reason(bench: Bench) -> None:
    bench.monkeypatch.setattr("actors.broker.supervision.supervisor.STOP_S", 0.01)  # the stand-in never answers
    bench.starting = OSError("port 7400 is taken\nTraceback")
    bench.supervisor.spawn(PEER, 9, "")
    await bench.settle()
    assert bench.told == [SpawnFailed(PEER, 9, "port 7400 is taken")]
    assert list(bench.supervisor.failures) == ["matcher 3: port 7400 is taken"]
    assert "last" not in bench.actor().calls, "nobody watches what never was"


@going
async def test_only_the_latest_failed_starts_are_kept(bench: Bench) -> None:
    bench.monkeypatch.setattr("actors.broker.supervision.supervisor.STOP_S", 0.01)  # the stand-in never answers
    bench.starting = OSError("port 7400 is taken")
    for incarnation in range(1, 111):
        bench.supervisor.spawn(PEER, incarnation, "")
    while len(bench.told) < 110:
        await bench.settle()
    assert len(bench.supervisor.failures) == 100


@going
async def test_a_process_that_cannot_be_made_is_a_start_that_fails(bench: Bench) -> None:
    bench.making = RuntimeError("no node has room")
    bench.supervisor.spawn(PEER, 9, "")
    await bench.settle()
    assert bench.told == [SpawnFailed(PEER, 9, "no node has room")]


@going
async def test_a_start_that_was_stopped_meanwhile_is_no_failure(bench: Bench) -> None:
    bench.held, bench.starting = asyncio.Event(), RuntimeError("it was killed")
    bench.supervisor.spawn(PEER, 9, "")
    async with deadline():
        while not bench.actors:
            await asyncio.sleep(0)
    bench.supervisor.stop(PEER, 9)
    await asyncio.sleep(0)
    bench.actor().stop.result.set_result(None)
    bench.held.set()
    await bench.settle()
    assert bench.told == []


@going
async def test_a_kill_asks_nobody(bench: Bench) -> None:
    """A process suspended by a signal could not answer a shutdown request."""
    bench.supervisor.spawn(PEER, 9, "")
    await bench.settle()
    bench.supervisor.kill(PEER, 9, HERE, 77)
    assert bench.signals == [(77, signal.SIGKILL)], "at once"
    await bench.settle()
    assert bench.actor().calls == ["last"]
    assert bench.killed == [bench.actor()]
    bench.actor().last.result.set_exception(RuntimeError("killed"))
    await bench.settle()
    assert bench.told == [Died(PEER, 9, "killed")], "which the coordinator knows"


@pytest.mark.parametrize(("host", "pid"), [("10.0.0.2", 77), (HERE, 78)])
def test_another_machines_process_and_one_that_is_no_role_get_no_signal(
    host: str, pid: int, bench: Callable[[], Bench]
) -> None:
    async def work(made: Bench) -> None:
        made.supervisor.spawn(PEER, 9, "")
        await made.settle()
        made.supervisor.kill(PEER, 9, host, pid)
        await made.settle()
        assert made.signals == []
        assert made.killed == [made.actor()]

    going(work)(bench)


def test_the_log_reports_once_which_slice_died_and_which_was_presumed_dead(
    bench: Callable[[], Bench], caplog: pytest.LogCaptureFixture
) -> None:
    async def work(made: Bench) -> None:
        for incarnation, pid in ((8, 77), (9, 78)):
            made.supervisor.spawn(PEER, incarnation, "")
            await made.settle()
            if pid == 78:  # the process is dead, and the coordinator stops it once notified
                made.actor(incarnation).last.result.set_exception(RuntimeError("it crashed\nat length"))
                await made.settle()
            made.supervisor.kill(PEER, incarnation, HERE, pid)
            await made.settle()
            if pid == 77:
                made.actor(incarnation).last.result.set_exception(RuntimeError("killed"))
                await made.settle()

    going(work)(bench)
    assert caplog.messages == [
        f"matcher 3 is taken for dead: process 77 on {HERE} is ended",
        "matcher 3 has died: it crashed",
    ]


@going
async def test_the_progress_of_a_loading_slice_is_reported_until_it_is_ready(bench: Bench) -> None:
    used = iter(((1.0, ""), (1.01, ""), (1.02, "store_unavailable"), (2.0, "")))
    bench.held = asyncio.Event()

    class Loading:
        def remote(self, *_: object) -> asyncio.Future[tuple[float, str]]:
            answer = asyncio.get_running_loop().create_future()
            answer.set_result(next(used, (2.0, "")))
            return answer

    actor = bench.actors["matcher-3-9"] = Actor()
    actor.progress = Loading()  # type: ignore[attr-defined]
    bench.supervisor.spawn(PEER, 9, "")
    async with deadline():
        while len(bench.told) < 3:
            await asyncio.sleep(0)
    assert bench.told == [Loads(PEER, 9), Loads(PEER, 9, "store_unavailable"), Loads(PEER, 9)]
    bench.held.set()
    await bench.settle()
    assert bench.started == [(PEER, 9, "")]


@going
async def test_a_slice_started_by_an_earlier_incarnation_is_watched_by_name(bench: Bench) -> None:
    bench.actors["matcher-3-5"] = Actor()
    bench.supervisor.watch(PEER, 5)
    bench.supervisor.watch(PEER, 6)
    await bench.settle()
    assert bench.told == [Died(PEER, 6, "no actor matcher-3-6")], "there is no such process any more"
    bench.actor(5).last.result.set_exception(RuntimeError("gone"))
    await bench.settle()
    assert bench.told[1:] == [Died(PEER, 5, "gone")]


@going
async def test_what_is_not_there_need_not_be_ended(bench: Bench) -> None:
    bench.supervisor.stop(PEER, 9)
    bench.supervisor.kill(PEER, 8, HERE, 78)
    await bench.settle()
    assert (bench.killed, bench.told) == ([], [])


async def share(bench: Bench) -> Actor:
    """Start two slices in one process, and return its actor."""
    bench.supervisor.spawn(PEER, 9, "", "", "shared-9")
    bench.supervisor.spawn(OTHER, 10, "", "", "shared-9")
    await bench.settle()
    assert (len(bench.actors), len(bench.started)) == (1, 2)
    return bench.actor()


@going
async def test_a_shared_process_ends_with_its_last_slice(bench: Bench) -> None:
    actor = await share(bench)
    actor.stop.result.set_result(None)
    for slice_and_incarnation, killed in (((PEER, 9), []), ((OTHER, 10), [actor])):
        bench.supervisor.stop(*slice_and_incarnation)
        await bench.settle()
        assert bench.killed == killed


@going
async def test_a_hung_shared_process_is_killed_once_and_all_its_slices_have_died(bench: Bench) -> None:
    actor = await share(bench)
    bench.supervisor.kill(PEER, 9, HERE, 77)
    bench.supervisor.stop(OTHER, 10)
    await bench.settle()
    assert (bench.signals, bench.killed, actor.calls) == ([(77, signal.SIGKILL)], [actor], ["last"])
    actor.last.result.set_exception(RuntimeError("killed"))
    await bench.settle()
    assert bench.told == [Died(PEER, 9, "killed"), Died(OTHER, 10, "killed")]


@going
async def test_a_new_coordinator_stops_and_adds_slices_in_the_shared_process(bench: Bench) -> None:
    actor = bench.actors["matcher-3-9"] = Actor()
    actor.stop.result.set_result(None)
    bench.store.record_actor("exit_point-0-10", "matcher-3-9")
    bench.supervisor.stop(OTHER, 10)  # a slice that the stored view does not have
    bench.supervisor.watch(PEER, 9, "shared-9")
    await bench.settle()
    bench.supervisor.spawn(OTHER, 11, "", "", "shared-9")
    await bench.settle()
    assert (list(bench.actors), bench.started, bench.killed) == (["matcher-3-9"], [(OTHER, 11, "")], [])
    assert sorted(actor.calls) == ["last", "stop"]


@going
async def test_a_new_coordinator_stops_only_the_slice_actors_that_nothing_uses(bench: Bench) -> None:
    orphan, rejoined, shared = "connection_point-0-1", "matcher-3-9", "matcher-0-2"
    for name in (orphan, rejoined, shared, "coordinator-1-2", "spare-1-2"):
        bench.actors[name] = Actor()
        bench.actors[name].stop.result.set_result(None)
    bench.store.record_actor("exit_point-0-10", shared)
    bench.supervisor.stop_orphans([*bench.actors, "matcher-5-5"], [(PEER, 9), (OTHER, 10)])
    await bench.settle()
    assert {name: actor.calls for name, actor in bench.actors.items() if actor.calls} == {orphan: ["stop"]}
    assert (bench.killed, bench.told) == ([bench.actors[orphan]], [])


@going
async def test_the_record_of_a_slice_lasts_until_it_has_stopped_or_its_process_has_ended(bench: Bench) -> None:
    bench.monkeypatch.setattr("actors.broker.supervision.supervisor.STOP_S", 0.01)  # the stand-in never answers
    actor = await share(bench)
    bench.supervisor.spawn(Peer(MATCHER, 4), 11, "", "", "shared-9")
    await bench.settle()

    def recorded() -> list[bool]:
        return [bench.store.actor_of(name) is not None for name in ("exit_point-0-10", "matcher-4-11")]

    bench.supervisor.stop(OTHER, 10)
    await bench.settle()
    assert recorded() == [True, True], "the stop has timed out, so the slice may still run"
    actor.stop = Method("stop", actor.calls)
    actor.stop.result.set_result(None)
    bench.supervisor.stop(OTHER, 10)
    await bench.settle()
    assert recorded() == [False, True]
    bench.supervisor.kill(PEER, 9, HERE, 77)
    await bench.settle()
    assert recorded() == [False, False]


@going
async def test_a_new_coordinator_deletes_the_records_of_actors_that_are_gone(bench: Bench) -> None:
    bench.store.record_actor("exit_point-0-1", "spare-1-1")
    bench.store.record_actor("exit_point-1-2", "spare-1-2")
    await share(bench)  # after Ray has listed its actors
    bench.supervisor.stop_orphans(["spare-1-2"], [])
    names = ("exit_point-0-1", "exit_point-1-2", "exit_point-0-10")
    assert list(map(bench.store.actor_of, names)) == [None, "spare-1-2", "matcher-3-9"]


def test_a_pid_belongs_to_a_role_only_if_its_process_confirms_it() -> None:
    assert not module._is_slice_actor(os.getpid())
    assert not module._is_slice_actor(1 << 30)
