"""An idle process ticks less often, and returns to the normal interval before that could delay anything."""

import math
import subprocess
import sys
import time
from unittest.mock import Mock

import pytest

from actors.broker.runtime import shell as module
from actors.broker.runtime.idling import SLICE_TICK_S, Idling, is_routine, may_idle
from actors.broker.runtime.transport import Identity
from cluster import connect
from cluster.config import config_from
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    OPERATOR,
    ClientClosed,
    Delivered,
    OperatorRequest,
    Peer,
    Received,
    Relay,
    SyncClock,
)
from cluster.messages.rebalancing import MeasureLoad
from cluster.wire.codec import encode_message
from cluster.wire.lane import Lane
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.waiting import until

RELAY = Relay(1, 1, 2, 1, True, 0, 0, b"", False)


@conversation
async def test_input_ends_idling_and_finds_the_clock_up_to_date(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "IDLE_AFTER_NS", 0)
    async with edge_broker(tmp_path) as broker, connect(broker.url) as client:
        subscription = await client.subscribe("exists n")
        (point,) = broker.supervisor.connection_points
        await until(lambda: point._idle_ticks and broker._shell._idle_ticks)
        input_ns = broker._shell._input_ns
        await broker.admin.status()
        assert broker._shell._input_ns == input_ns, "a status request is routine"
        await until(lambda: point._idle_ticks)
        now_ms = time.monotonic_ns() // 1_000_000
        point.dispatch(ClientClosed(10**6))
        assert not point._idle_ticks
        assert point.handler.machine.parts.rule_runner._clock.now_ms >= now_ms
        await client.publish({"n": 1})
        assert (await anext(subscription)).attributes == {"n": 1}


@pytest.mark.parametrize(
    ("layer", "message", "stays_idle"),
    [
        (ACCESS_POINT, RELAY, True),
        (CONNECTION_POINT, RELAY, False),
        (EXIT_POINT, SyncClock(1, None), True),
        (EXIT_POINT, Delivered([1]), False),
    ],
)
@conversation
async def test_a_slice_that_only_passes_a_message_on_stays_idle_and_acknowledges_it(layer, message, stays_idle):
    shell = module.Shell(Identity(layer, 0, 1), b"secret", Mock(**{"handle.return_value": []}), failed=pytest.fail)
    await shell.listen("127.0.0.1")
    socket, sender = Mock(), Lane()
    shell.lanes._up(socket, Identity(CONNECTION_POINT, 1, 1), 0)
    sender.connect(0)
    sender.send(encode_message(message))
    shell._idle_ticks = 1
    shell.lanes._frames(socket, [b"".join(sender.poll())[4:]])
    shell.end_turn()
    assert (bool(shell._idle_ticks), socket.write.called) == (stays_idle, stays_idle)
    if stays_idle:
        sender.receive(b"".join(*socket.write.call_args.args)[4:])
        assert not sender.held
    await shell.stop()


@conversation
async def test_a_measurement_of_the_load_gets_the_time_and_does_not_prolong_the_ticks(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "IDLE_AFTER_NS", 0)
    async with edge_broker(tmp_path) as broker:
        (point,) = broker.supervisor.connection_points
        await until(lambda: point._idle_ticks)
        input_ns, now_ms = point._input_ns, time.monotonic_ns() // 1_000_000
        point.dispatch(Received(COORDINATOR_PEER, MeasureLoad(1)))
        assert point.handler.machine.parts.clock.now_ms >= now_ms
        assert (point._idle_ticks, point._input_ns) == (0, input_ns)


@conversation
async def test_near_deadlines_need_ticks(tmp_path):
    async with edge_broker(tmp_path) as broker, connect(broker.url) as client:
        machine = broker.supervisor.connection_points[0].handler.machine
        await client.subscribe("exists n", per="device", silent=60)
        await client.publish({"n": 1, "device": "a"})
        await until(lambda: machine.parts.rule_runner._due)
        assert not machine.needs_ticks()
        machine.parts.rule_runner._clock.time_us += 62_000_000
        assert machine.needs_ticks()
        assert not broker.coordinator.needs_ticks()
        shared = broker.coordinator._shared
        next(iter(shared.records.values())).heard_ms = shared.now_ms - shared.lost_ms + 400
        assert broker.coordinator.needs_ticks()


@pytest.mark.parametrize(
    "sections",
    [
        {"timing": {"role_lost_ms": 1000}},
        {"timing": {"role_heartbeat_ms": 100}},
        {"timing": {"client_ping_ms": 750}},
        {"metrics": {"interval_ms": 500}},
        {"ray": {"address": "auto"}, "lanes": {"insecure": True}},
    ],
)
def test_short_intervals_and_several_machines_rule_out_idling(sections):
    assert may_idle(config_from({}))
    assert not may_idle(config_from(sections))


@pytest.mark.parametrize("now_s", [1000.0, 1000.2, 1000.25, 1000.4])
def test_idle_ticks_align_and_stay_half_a_second_apart(now_s):
    idling = Idling(SLICE_TICK_S, lambda: False)
    for _ in range(20):
        delay_s = idling.delay_s(now_s)
        assert 0.5 < delay_s < 0.54
        now_s += delay_s
    assert math.remainder(now_s, SLICE_TICK_S) == pytest.approx(0, abs=1e-6)


SLEEPER = """
import threading, time
from actors.broker.runtime.main_thread import main_thread

main_thread.sleep(600)  # not allowed yet
main_thread.allow_sleep()
sleeps, real_sleep = [], time.sleep

def sleep(seconds):
    sleeps.append((threading.current_thread().name, round(seconds, -2)))
    main_thread.sleep(900)  # must not extend this sleep
    real_sleep(0.001)

time.sleep = sleep
threading.Thread(target=main_thread.sleep, args=(600,)).start()
while not sleeps:
    real_sleep(0.001)
print(sleeps)
"""


def test_another_thread_makes_the_main_thread_sleep_once():
    output = subprocess.run([sys.executable, "-c", SLEEPER], capture_output=True, text=True, timeout=60, check=True)
    assert output.stdout == "[('MainThread', 600.0)]\n"


def test_the_polls_of_the_services_are_routine_and_changes_are_not():
    def routine(command, arguments=b"{}"):
        return is_routine(Received(Peer(OPERATOR, 1), OperatorRequest(command, arguments)))

    assert [one for one in ("conditions", "sinks", "push", "pipeline", "service_load") if not routine(one)] == []
    assert not routine("conditions", b'{"action":"remove","name":"warm"}')
    assert not routine("scale")
