"""The verdict covers the time that messages wait inside the broker."""

from __future__ import annotations

import pytest

from cluster.config import Config, Layers, Timing
from cluster.health.verdict import broker_faults
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER, Heartbeat, Peer, Tick
from cluster.messages.reports import ReadingsWait
from tests.support.cluster.coordinator import Control

CP, AP, M, EP = (Peer(layer, 0) for layer in (CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT))


@pytest.fixture
def control():
    return Control(Config(layers=Layers(matchers=2), timing=Timing(role_lost_ms=60_000))).serve()


def verdict(control, waits, **gauges):
    """Let the slices report these waits, and return the texts of the faults."""
    for peer, places in waits.items():
        named = {f"waiting_ms:{place}": wait_ms for place, wait_ms in places.items()}
        control.say(peer, Heartbeat(named | gauges | {"waiting_ms": max(places.values())}))
    control.pass_ms(250, beating=False)
    return " ".join(one.text for one in control.machine.faults())


def test_a_suspended_slice_is_named_but_fails_no_probe(control):
    control.silent = {M}
    control.pass_ms(9000)
    assert not control.machine.faults()
    control.pass_ms(2000)
    assert "matcher 0 is suspended" in verdict(control, {AP: {f"matcher:0:{control.running[M]}": 11_500}})
    assert not broker_faults(control.machine.status(), {})
    control.silent = set()
    control.pass_ms(16_000)
    assert not control.machine.faults()


def test_a_starved_slice_counts_although_it_is_not_replaced():
    control = Control(Config()).serve()
    control.machine.watcher.core_wait_ms = lambda _: control.now_ms
    control.silent = {EP}
    control.pass_ms(11_000)
    assert [(one.name, one.cause) for one in control.machine.faults()] == [("latency", "stalled")]


def test_a_stall_of_the_coordinator_delays_no_message(control):
    control.pass_ms(500)
    control.feed(Tick(control.now_ms + 30_000))
    assert not control.machine.faults()
    assert not control.sent(ReadingsWait)


def test_waits_add_up_along_the_path_but_not_within_a_layer(control):
    assert not verdict(control, {M: {"input": 6000}, Peer(MATCHER, 1): {"input": 6000}})
    assert "connection_point 0 is short of CPU" in verdict(control, {CP: {"sockets": 7000}}, starved=1)


def test_a_lane_to_a_replaced_slice_does_not_count(control):
    assert not verdict(control, {AP: {"matcher:0:999": 60_000}})


def test_a_slow_disk_is_one_fault_and_delays_no_alarm(control):
    assert "waited" not in verdict(control, {CP: {"sessions": 20_000}}, disk_full=1)
    assert "session store of connection_point 0" in verdict(control, {CP: {"sessions": 20_000}})
    assert not control.sent(ReadingsWait)


def test_an_unusable_file_gives_one_warning_for_all_slices(control):
    for peer in (CP, M):
        control.say(peer, Heartbeat({"unusable_file:lanes.tls: key values mismatch": 1}))
    (warning,) = control.machine.status()["warnings"]
    assert warning["text"].endswith("lanes.tls: key values mismatch")
    assert control.machine.gauges()["unusable_files"] == 1
    assert not control.machine.faults()
