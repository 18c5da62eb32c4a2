"""Slices follow a coordinator that has moved, also without a store, and the coordinator's clock pauses in an outage."""

import asyncio
import socket
import time
from types import SimpleNamespace

import pytest

from actors.broker.runtime import following, start
from actors.broker.runtime.lane_sockets import LaneSockets
from actors.broker.runtime.start import Clocked, start_coordinator
from actors.broker.storage.lease import CoordinatorAddress, run_id, write_alive_file
from cluster.coordinator.machine import Coordinator
from cluster.messages import COORDINATOR_PEER, STORE_UNAVAILABLE, Tick, WritesWait
from cluster.wire.lane import SILENT_MS
from tests.support.brokers.shells import LOOPBACK, SECRET, sockets
from tests.support.conversation import conversation
from tests.support.waiting import until

ELSEWHERE = "127.0.0.2"


@conversation
async def test_slices_find_a_coordinator_that_moved_through_the_shared_directory(monkeypatch):
    monkeypatch.setattr(following, "LOOKUP_S", 0.01)
    async with sockets() as cluster:
        before = dict(cluster.incarnations)
        await cluster.shells[COORDINATOR_PEER].stop()
        machine = Coordinator(cluster.config, *cluster.store.read(), now_ms=time.monotonic_ns() // 1_000_000)
        cluster.shells[COORDINATOR_PEER], address = await start_coordinator(
            machine,
            SECRET,
            host=ELSEWHERE,
            incarnation=2,
            supervisor=lambda *_: cluster,
            failed=cluster.failures.append,
        )
        write_alive_file(cluster.config.directory, run_id(SECRET), "node", CoordinatorAddress(2, *address))
        await until(lambda: machine.calm)
        assert cluster.incarnations == before


@pytest.mark.parametrize(("host", "limit_ms"), [(LOOPBACK, 0), (ELSEWHERE, SILENT_MS)])
def test_only_connections_between_machines_time_out(host, limit_ms):
    @conversation
    async def story():
        accepted = []

        class Accepted(asyncio.Protocol):
            def connection_made(self, transport):
                accepted.append(transport)

        lanes = LaneSockets()
        dialled = await lanes.connect(asyncio.Protocol, host, await lanes.listen(Accepted, host, 0))
        await until(lambda: accepted)
        for end in (dialled, *accepted):
            assert end.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == limit_ms
            end.abort()
        lanes.close()
        await asyncio.sleep(0)

    story()


def test_the_clock_resumes_where_an_outage_stopped_it(monkeypatch):
    events, now_ms = [], 1000
    monkeypatch.setattr(start, "time", SimpleNamespace(monotonic_ns=lambda: now_ms * 1_000_000))
    health = SimpleNamespace(waits=SimpleNamespace(paused=lambda elapsed_ms, is_for_store: [elapsed_ms]))
    clocked = Clocked(SimpleNamespace(process=None, health=health, handle=lambda event: events.append(event) or []))
    clocked.handle(Tick(1000))
    clocked.handle(WritesWait(STORE_UNAVAILABLE))
    assert clocked.handle(Tick(30_000)) == [29_000]
    now_ms = 61_000
    clocked.handle(WritesWait(""))
    clocked.handle(Tick(61_050))
    assert [event.now_ms for event in events if isinstance(event, Tick)] == [1000, 1050]
