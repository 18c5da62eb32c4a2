"""Coordinator exclusivity: one lock, one run and one node. A dead process releases everything it held."""

import asyncio
import errno
import fcntl
import os
import signal
import socket
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from actors.broker.storage.lease import Candidate, CoordinatorAddress, find_coordinator
from actors.broker.supervision import lock_succession as module
from actors.broker.supervision.lock_succession import CoordinatorLock, LockSuccession
from actors.broker.supervision.succession import wait_for_port
from cluster.config import Config, RaySettings
from cluster.errors import KittiwakeError
from tests.support.conversation import conversation
from tests.support.waiting import deadline

HOLDER = """
import pathlib, sys, time
from actors.broker.supervision.lock_succession import CoordinatorLock
held = CoordinatorLock(pathlib.Path(sys.argv[1])).try_take()
print(held, flush=True)
time.sleep(600)
"""


def holder(directory: Path) -> subprocess.Popen[str]:
    """Return a process that holds the lock of the directory."""
    process = subprocess.Popen([sys.executable, "-c", HOLDER, str(directory)], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "True\n"
    return process


def test_one_process_has_the_lock_while_it_lives_stopped_or_not(tmp_path: Path) -> None:
    """A new file of the same lock, as another process would open."""

    async def story() -> None:
        with holder(tmp_path) as other:
            try:
                mine = CoordinatorLock(tmp_path)
                assert not mine.try_take()
                other.send_signal(signal.SIGSTOP)
                assert not await mine.take(0.0), "a process that is stopped is alive"
                waiting = asyncio.create_task(mine.take())
                await asyncio.sleep(0)
                assert not waiting.done()
                other.kill()
                async with deadline():
                    assert await waiting
                assert mine.try_take(), "it is ours already"
                assert not CoordinatorLock(tmp_path).try_take()
                mine.release()
                assert CoordinatorLock(tmp_path).try_take()
            finally:
                other.kill()

    asyncio.run(story())


def test_the_directory_is_made_and_nobody_else_reads_the_lock(tmp_path: Path) -> None:
    mine = CoordinatorLock(tmp_path / "new" / "data")
    assert mine.try_take()
    path = tmp_path / "new" / "data" / "coordinator.lock"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    mine.release()
    mine.release()


def candidate(directory, secret=b"mine", actor="coordinator", node="a", alive=("a", "b"), spares=1):
    config = Config(data_directory=str(directory), ray=RaySettings(spares=spares))
    return LockSuccession(config, secret, Candidate(actor, node, "127.0.0.1", 1), lambda: set(alive))


async def begin(succession, port=7001):
    store, term = await succession.open_store(fresh=False)
    succession.begin(("10.0.0.1", port), None)
    store.close()
    return term


async def nothing():
    pass


@conversation
async def test_a_run_is_recorded_from_its_beginning_to_its_end_and_no_other_is(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "TAKE_S", 0)
    config = Config(data_directory=str(tmp_path))
    mine, other = candidate(tmp_path), candidate(tmp_path, b"other")
    assert not mine.is_running()
    await mine.take_first()
    await begin(mine)
    assert (mine.is_running(), other.is_running()) == (True, False)
    assert find_coordinator(config, b"mine") == CoordinatorAddress(1, "10.0.0.1", 7001)
    assert find_coordinator(config, b"other") is None
    with pytest.raises(KittiwakeError, match="the coordinator of another cluster runs there"):
        await other.take_first()
    assert not mine.hand_over()
    await mine.end()
    await mine.release()
    assert find_coordinator(config, b"mine") is None
    assert not await candidate(tmp_path).follow(nothing)


def test_without_locks_the_one_there_is_goes_on_and_knows_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def flock(file: int, operation: int) -> None:
        raise OSError(errno.ENOLCK, "no locks available")

    monkeypatch.setattr(fcntl, "flock", flock)
    mine = CoordinatorLock(tmp_path)
    assert mine.lockable
    assert mine.try_take()
    assert not mine.lockable


def test_any_other_lock_error_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def flock(file: int, operation: int) -> None:
        raise OSError(errno.EIO, "the disk is broken")

    monkeypatch.setattr(fcntl, "flock", flock)
    before = len(os.listdir("/proc/self/fd"))
    with pytest.raises(OSError, match="the disk is broken"):
        CoordinatorLock(tmp_path).try_take()
    assert len(os.listdir("/proc/self/fd")) == before


@pytest.mark.parametrize(
    ("successor", "follows"),
    [
        ({"actor": "coordinator-2"}, True),
        ({"alive": "b"}, True),  # Ray has not heard from this node for a while
        ({"node": "b"}, False),
        ({"node": "b", "alive": "b"}, True),
        ({"node": "b", "alive": "b", "actor": "coordinator-2"}, False),
        ({"node": "b", "spares": 0}, True),
    ],
)
def test_a_lock_counts_on_the_node_of_the_last_coordinator(tmp_path, successor, follows):
    async def story():
        await begin(candidate(tmp_path))
        second = candidate(tmp_path, **successor)
        assert await second.follow(nothing) == follows
        await second.release()

    asyncio.run(story())


@conversation
async def test_a_successor_takes_the_former_port_unless_it_is_in_use(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "PORT_S", 0.05)
    second = candidate(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as server:
        host, port = server.getsockname()
        await begin(candidate(tmp_path), port)
        assert await begin(second) == 2
        assert await second.choose_port(host) == 0
    assert await second.choose_port(host) == port


@conversation
async def test_a_port_is_waited_for_until_it_is_free_or_the_time_is_over() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        host, port = server.getsockname()
        await wait_for_port(host, port, 0.0)
        waiting = asyncio.create_task(wait_for_port(host, port, 60.0))
        await asyncio.sleep(0)
        assert not waiting.done()
    await waiting
    await wait_for_port(host, 0, 60.0)  # any port
    await wait_for_port("203.0.113.1", port, 60.0)  # not a local address: the later bind reports the error


def test_a_look_at_the_lock_comes_more_often_than_anybody_dials() -> None:
    from actors.broker.runtime.lanes import REDIAL_S

    assert module.POLL_S < REDIAL_S
