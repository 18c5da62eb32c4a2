"""The verdict covers the time that messages wait inside the broker."""

import pytest

from cluster.config import Config, Layers, Timing
from cluster.health.verdict import WRITE_WAITS, broker_faults
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER, Heartbeat, Peer, Send, Tick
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


def notices(control):
    return [one.message for one in control.said if isinstance(one, Send) and isinstance(one.message, ReadingsWait)]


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
    for _ in range(16):  # until a message can have passed both queues
        for peer in control.running:
            control.say(peer, Heartbeat({}))
        text = verdict(control, {M: {"input": 6000}, CP: {"sockets": 7000}}, starved=1)
    assert "waited 7 s inside the broker; likely cause: connection_point 0 is short of CPU" in text


def test_queues_that_stand_still_together_are_not_added_up(control):
    def cut(length_ms):
        return verdict(control, {peer: {"input": length_ms} for peer in (CP, AP, M, EP)})

    assert not cut(5000)
    assert "waited 55 s" in cut(55_000)
    assert notices(control)[-1] == ReadingsWait(55_000, 0)


def test_a_lane_to_a_replaced_slice_does_not_count(control):
    assert not verdict(control, {AP: {"matcher:0:999": 60_000}})


def test_a_slow_disk_is_one_fault(control):
    assert "waited" not in verdict(control, {CP: {"sessions": 20_000}}, disk_full=1)
    assert "session store of connection_point 0" in verdict(control, {CP: {"sessions": 20_000}})


@pytest.mark.parametrize("cause", ["output_disk_full", *WRITE_WAITS])
@pytest.mark.parametrize(("peer", "place"), [(CP, "sessions"), (EP, "output")])
def test_the_rules_learn_of_a_write_that_waits(control, peer, place, cause):
    verdict(control, {peer: {place: 20_000}}, **{cause: 1})
    assert notices(control) == [ReadingsWait(20_000, 20_000)]
    control.pass_ms(1000)
    assert notices(control)[-1] == ReadingsWait(0, 0)


def test_the_rules_learn_that_a_new_coordinator_waits_for_a_slice(control):
    control = control.restart()
    control.silent = {AP, M, EP}
    control.join(CP)
    control.pass_ms(3000)
    assert notices(control)[-1].unread_ms >= 2500


def test_the_rules_learn_that_a_start_holds_the_publishers(control):
    control.machine._shared.stored.awaited = ["uplink"]
    control.machine._gate.awaits_uplink = True
    control.pass_ms(3000)
    assert notices(control)[-1].unread_ms >= 2500


def test_an_unusable_file_gives_one_warning_for_all_slices(control):
    for peer in (CP, M):
        control.say(peer, Heartbeat({"unusable_file:lanes.tls: key values mismatch": 1}))
    (warning,) = control.machine.status()["warnings"]
    assert warning["text"].endswith("lanes.tls: key values mismatch")
    assert control.machine.gauges()["unusable_files"] == 1
    assert not control.machine.faults()
