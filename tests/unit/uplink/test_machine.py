"""An uplink between two simulated brokers: its limits, failures, retained readings and interest."""

import pytest

from actors.broker.edge.control import uplink_flow
from cluster.health.verdict import faults_of
from cluster.uplink.destination import LEASE_US
from cluster.uplink.forms import Route
from cluster.uplink.metrics import uplink_series
from cluster.uplink.reading import NoPrivacyRules
from cluster.uplink.status import status_lines
from cluster.wire import frames
from cluster.wire.content import Content, take_content
from tests.sim.edge.clients import Client, Publisher, Subscriber
from tests.sim.edge.network import Broker
from tests.support.cluster.uplink import Site


def test_a_full_outbox_drops_unwanted_readings_first_and_then_the_oldest():
    site = Site("wanted == true", bytes=4000)
    site.process.cut()
    for n in range(40):
        site.sensor.publish({"n": n, "wanted": True})
        site.sensor.publish({"n": -1, "wanted": False})
    site.run()
    assert set(site.status.dropped) == {"full_unwanted"}
    site.process.restart()  # the last interest is on disk
    site.publish(range(40, 100), wanted=True)
    status = site.status
    assert status.waiting_bytes <= 4000
    assert status.dropped == {"full_unwanted": 40, "full": 100 - status.waiting}
    assert faults_of([uplink_flow("uplink", "up", status)])
    assert "were dropped from the full outbox" in status_lines(status)[-1]
    series = {(one.metric.name, one.labels): one.value for one in uplink_series({"up": status})}
    assert series["kittiwake_outbox_dropped_total", ("up", "full_unwanted")] == 40
    site.reconnect()
    assert site.numbers == list(range(100 - status.waiting, 100))


@pytest.mark.full(after=1)
@pytest.mark.parametrize("cause", ["limit", "space", "read-only"])
def test_publishers_wait_while_the_outbox_takes_nothing(cause):
    flow = {"stall_ms": 1500, "publish_window": 8, "receive_window": 8, "queue_messages": 8}
    home = {"durable": {"queue_messages": 20}, "flow": flow}
    site = Site(home=home, bytes=1000, full="block")
    site.process.cut()
    site.process.store.is_full = cause == "space"
    site.process.store.fault = "disk" if cause == "read-only" else None
    site.publish(range(60))
    site.run(4)
    assert not site.sensor.is_done
    assert "publishers wait" in site.status.problems[0]
    site.process.store.is_full, site.process.store.fault = False, None
    site.reconnect()
    site.run(4)
    assert site.numbers == list(range(60))
    assert not faults_of([uplink_flow("uplink", "up", site.status)], 0)


def test_the_age_limit_ignores_a_jump_of_the_clock():
    site = Site(age="3s")
    site.process.cut()
    site.publish([0])
    site.home.skew_us = 10**14
    site.run(1)
    assert site.status.waiting == 1
    site.run(2)
    site.publish([1])
    site.reconnect()
    assert (site.numbers, site.status.dropped) == ([1], {"age": 1})
    assert site.clock.true_us / 1e6 - site.reader.received[0]["edge.time"] == pytest.approx(3.2, abs=0.5)
    assert "1,157 days ahead" in "\n".join(status_lines(site.status))


def test_new_readings_overtake_the_backlog_with_beside():
    site = Site(backlog="beside", window=4)
    site.process.cut()
    site.publish(range(40))
    site.process.is_cut = False
    site.run(1)
    site.publish(range(100, 103))
    site.run(6)
    assert site.numbers.index(102) < site.numbers.index(30)
    assert [n for n in site.numbers if n < 100] == list(range(40))
    assert [n for n in site.numbers if n >= 100] == [100, 101, 102]


def test_a_reading_is_withheld_until_the_uplink_learns_of_the_subscription():
    site = Site("n < 0", city={"timing": {"client_heartbeat_ms": 60_000}})
    site.process.cut(silently=True)
    site.clients.append(newcomer := Subscriber(site.city, "newcomer", "n > 0"))
    site.run(0.5)
    assert newcomer.is_subscribed
    site.publish([1])
    site.process.cut()
    site.reconnect()
    site.run(2)
    site.publish([2])
    assert [one["n"] for one in newcomer.received] == [2]


def test_a_subscriber_that_comes_during_a_cut_gets_what_was_measured_since_the_lease_ended():
    site = Site("n < 0", city={"timing": {"client_heartbeat_ms": 60_000}})
    site.publish([1])
    assert site.status.unwanted == 1
    site.process.cut(silently=True)
    site.run(LEASE_US / 1e6, step_ms=500)
    assert (site.status.connected, site.status.interest_is_current) == (True, False)
    site.publish([2])
    site.clients.append(newcomer := Subscriber(site.city, "newcomer", "n > 0"))
    site.run(0.5)
    site.process.cut()
    site.reconnect()
    assert [one["n"] for one in newcomer.received] == [2]


def restarted_upstream(**outbox):
    """Return a site with a backlog, whose upstream has restarted and has no subscribers yet."""
    site = Site("n >= 0", **outbox)
    site.process.cut(silently=True)
    site.publish([0])  # it is numbered, and in flight
    site.process.cut()
    site.process.lines[site.process.machine.destination].is_closed = True
    site.publish([1, -1, 2])
    site.process.upstream = site.city = Broker(site.clock)
    site.clients.remove(site.reader)
    site.reconnect()
    return site


@pytest.mark.full(after=1)
@pytest.mark.parametrize("fault", ["none", "cut", "restart"])
def test_the_backlog_waits_for_a_subscriber_that_reconnects_after_the_uplink(fault):
    site = restarted_upstream()
    assert "for the subscribers of n >= 0 to return" in status_lines(site.status)[1]
    if fault != "none":
        site.process.cut() if fault == "cut" else site.process.restart()
        site.reconnect()
    site.reader = Subscriber(site.city, "reader", "n >= 0", durable=False)
    site.clients.append(site.reader)
    site.run(3)
    assert (site.numbers, site.status.unwanted, site.status.interest_note) == ([0, 1, 2], 1, "")


def test_the_grace_period_ends_although_the_line_breaks_again_and_again():
    site = restarted_upstream(grace=5)
    assert site.status.waiting == 3
    for _ in range(3):
        site.process.cut()
        site.reconnect()
    assert (site.status.waiting, site.status.unwanted) == (0, 3)


def test_a_move_to_another_connection_point_starts_no_grace_period():
    site = Site("n < 0")
    site.reader.write(frames.Unsubscribe(2, 0))
    site.run(0.3)
    site.process.machine.destination.closing = ""
    site.publish([-1])
    site.run(2)
    assert (site.status.interest, site.status.waiting) == (None, 0)


class Sleeper(Client):
    """A local source that only follows the interest."""

    is_wanted = None

    def __init__(self, broker, topic):
        super().__init__(broker, topic)

    def handle(self, frame):
        if isinstance(frame, frames.Welcome):
            self.write(frames.Advertise(0, f'topic == "{self.name}"', others=True))
        elif isinstance(frame, frames.InterestChanged):
            self.is_wanted = frame.wanted


def test_local_sensors_sleep_unless_upstream_wants_them_or_is_unreachable():
    site = Site('topic == "house/power"')
    sleepers = [Sleeper(site.home, topic) for topic in ("power", "door")]
    site.clients += sleepers
    site.run(1)
    assert [one.is_wanted for one in sleepers] == [True, False]
    site.process.cut()
    site.run(1)
    assert [one.is_wanted for one in sleepers] == [True, True]


def test_retained_messages_and_their_withdrawals_arrive_although_nobody_wants_them():
    site = Site("exists nothing")
    site.mqtt("gone", b"1", retain=True)
    site.run()
    site.process.cut()
    for payload in (b"old", b"\xff\x00new"):
        site.mqtt("lamp", payload, retain=True, response_topic="replies")
    site.mqtt("gone", b"", retain=True)
    site.mqtt("stale", b"1", retain=True, expires_s=1)
    site.mqtt("plain", b"1")
    site.run()
    site.reconnect()
    [lamp] = site.retained()
    assert take_content(lamp) == Content(payload=b"\xff\x00new", retain=True, response_topic="house/replies")
    assert lamp["topic"] == "house/lamp"
    assert (site.status.sent, site.status.unwanted, site.status.dropped) == (3, 2, {"expired": 1})


def test_a_key_that_is_withdrawn_and_set_again_stays_retained_when_the_withdrawal_is_repeated():
    site = Site()
    site.mqtt("lamp", b"1", retain=True)
    site.mqtt("lamp", b"", retain=True)
    for _ in range(40):
        if site.process.machine._withdrawing:
            break
        site.run(0.1)
    else:
        pytest.fail("no withdrawal was sent")
    site.mqtt("lamp", b"2", retain=True)
    site.process.cut()
    site.run(0.5)
    site.reconnect()
    assert [take_content(one).payload for one in site.retained()] == [b"2"]


def test_sdk_keys_times_to_live_and_withdrawals_are_forwarded():
    site = Site("exists nothing")
    site.clients.append(bystander := Subscriber(site.home, "bystander", "true", durable=False))
    site.run(0.4)
    for n, key in enumerate(("a", "b", "a")):
        site.sensor.publish({"n": n}, frames.UNTIL_UNPUBLISHED, key)
        site.run(0.6)
    site.sensor.publish({"n": 3}, 3000)
    site.run(0.8)
    assert sorted(one["n"] for one in site.retained()) == [1, 2, 3]
    site.sensor.write(frames.Unpublish(1, None, 0, "b"))
    site.run(2.5)
    assert [one["n"] for one in site.retained()] == [2]
    assert [take_content(one) or one for one in bystander.received] == [{"n": n} for n in range(4)]
    assert site.status.taken == site.status.sent == 4


def test_the_withdrawal_of_a_publication_without_a_key_is_reported():
    site = Site()
    site.sensor.publish({"n": 1}, 60_000)
    site.run()
    site.sensor.write(frames.Unpublish(1, 1, 1))
    site.run()
    assert (site.status.taken, site.status.not_retained, site.status.withheld) == (1, 1, {})
    assert "stays retained until it expires" in site.status.last_loss


def test_a_command_that_has_expired_during_an_outage_is_dropped():
    site = Site(route=Route(expires_s=2))
    site.process.cut()
    site.publish([0])
    site.run(2)
    site.publish([1])
    site.reconnect()
    assert (site.numbers, site.status.dropped) == ([1], {"expired": 1})


def test_a_reading_that_is_too_large_for_upstream_is_kept_and_blocks_nothing():
    site = Site(city={"client_limits": {"frame_bytes": 4096}})
    site.publish([0], text="x" * 5000)
    site.publish([1])
    site.run()
    [(reading, reason)] = site.process.machine.refused()
    assert (site.numbers, reading.attributes["n"], site.status.refused) == ([1], 0, 1)
    assert "the limit is 2048" in reason
    site.process.machine.stop()
    site.run(0.1)
    site.process.upstream = site.city = Broker(site.clock)
    site.clients[1] = site.reader = Subscriber(site.city, "reader", "true")
    site.process.restart()
    site.run()
    assert site.process.machine.retry_refused() == 1
    site.run()
    assert (site.numbers, site.status.refused) == ([0], 0)


def test_nothing_leaves_without_privacy_rules():
    site = Site()
    site.process.machine.set_privacy(None)
    site.publish([0])
    site.run()
    assert (site.numbers, site.status.problems) == ([], ["there are no valid privacy rules, so nothing leaves"])
    site.process.machine.set_privacy(NoPrivacyRules())
    site.run()
    assert site.numbers == [0]


def test_the_session_expires_as_late_as_the_source_allows():
    site = Site(home={"durable": {"expires_s_max": 7200}})
    site.publish([0])
    site.run()
    assert site.numbers == [0]


def test_a_service_s_own_state_stays_in_its_cluster():
    site = Site()
    site.sensor.publish({"n": 0, "ngsi.subscription": "{}"}, frames.UNTIL_UNPUBLISHED, "ngsi#1")
    site.publish([1])
    site.run()
    assert site.numbers == [1]


@pytest.mark.parametrize(
    "payload", [b"\x81\xa1n\xa2\xff\xfe", b"\x81\xa2\xff\xfe\x01", b"\x81\xa8\0content\x01", b"\x80"]
)
def test_an_odd_publication_does_not_stop_the_uplink(payload):
    site = Site("exists n")
    site.sensor.handle = lambda frame: None
    site.sensor.write(frames.Publish(1, 1, len(payload).to_bytes(4, "little"), payload, 60_000))
    site.clients.append(other := Publisher(site.home, "other"))
    other.publish({"n": 1})
    site.run()
    assert site.numbers == [1]


def test_a_reading_that_is_damaged_on_disk_is_counted_and_blocks_nothing():
    site = Site()
    site.process.cut()
    site.publish(range(3))
    site.process.store._rows("UPDATE waiting SET entry = zeroblob(length(entry)) WHERE place = 1")
    site.process.restart()
    site.reconnect()
    assert (site.numbers, site.status.dropped) == ([1, 2], {"damaged": 1})
