"""Readings that pass straight through an uplink cost no commit each, and still arrive once after a crash."""

import msgspec
import pytest

from cluster.messages import CONNECTION_POINT
from cluster.uplink.ends import Arrival
from cluster.uplink.forms import Route
from cluster.uplink.machine import DEFERRAL_US
from cluster.uplink.reservation import split_inherited
from cluster.uplink.source import SubscribingSource
from cluster.uplink.store import OutboxState
from cluster.wire import frames
from tests.sim.edge.clients import Subscriber
from tests.support.clients.server import WELCOME_BACK
from tests.support.cluster.uplink import Site

DEFERRAL_S = DEFERRAL_US / 1e6


def flow(site, numbers):
    """Publish ten readings a second, and return how many commits the outbox has made meanwhile."""
    before = site.process.store.commits
    for n in numbers:
        site.sensor.publish({"n": n})
        site.run(0.1)
    site.run(0.7)
    return site.process.store.commits - before


def test_a_steady_flow_shares_one_commit_and_is_not_delayed():
    site = Site()
    assert flow(site, range(60)) == 2  # the first reading reserves numbers, and the others are saved together
    assert site.numbers == list(range(60))
    assert (site.status.taken, site.status.sent, site.status.numbered) == (60, 60, 0)


def test_unwanted_readings_share_one_commit():
    site = Site("n < 0")
    flow(site, [0])
    assert flow(site, range(1, 60)) == 1
    assert site.status.taken == site.status.unwanted == 60


def test_a_deletion_joins_the_next_commit_or_follows_after_the_deferral():
    site = Site()
    store = site.process.store
    before = store.commits
    for topic in "abc":
        site.mqtt(topic, b"1", retain=True)
        site.run(0.7)
    assert (site.status.sent, store.commits - before) == (3, 3)
    site.run(DEFERRAL_S, step_ms=500)
    assert (store.numbered(), store.commits - before) == ([], 4)


def test_readings_that_wait_in_the_outbox_are_deleted_from_the_session_together():
    site = Site()
    site.process.cut()
    source, written = site.process.machine.source, []
    write = source._write
    source._write = lambda frame: written.append(frame) or write(frame)
    flow(site, range(20))
    assert site.status.waiting == 20
    assert sum(isinstance(one, frames.Consumed) for one in written) == 3  # one a second


def test_nothing_that_was_acknowledged_is_sent_again_to_a_destination_that_would_deliver_it_twice():
    site = Site()
    site.process.machine.destination.discards_duplicates = False
    flow(site, [0])
    assert flow(site, [1]) == 1
    site.process.restart()
    site.run()
    assert (list(site.process.machine.recent), site.numbers) == ([], [0, 1])


@pytest.mark.parametrize("has_lost_power", [False, True])
@pytest.mark.parametrize("were_delivered", [False, True])
def test_readings_that_left_without_a_commit_arrive_once_after_a_crash(has_lost_power, were_delivered):
    site = Site()
    flow(site, range(3))
    if not were_delivered:
        site.process.cut(silently=True)
    assert flow(site, range(3, 6)) == 0
    if has_lost_power:
        site.home.crash(CONNECTION_POINT)
    site.process.restart()
    site.sensor.publish({"n": 6})
    site.reconnect()
    site.run(4, step_ms=200)
    assert site.numbers == list(range(7))
    assert site.status.taken == site.status.sent == 7


def test_a_restored_outbox_does_not_give_its_reserved_numbers_to_new_readings():
    site = Site()
    flow(site, [0])
    backup = site.process.store.backup()
    for topic in "abc":  # each takes a number
        site.mqtt(topic, b"1", retain=True)
    site.run()
    site.process.store.restore(backup)
    site.process.restart()
    site.reader.received.clear()
    flow(site, range(1, 4))
    site.run()
    assert [one["n"] for one in site.reader.received if "n" in one] == [1, 2, 3]


def test_nothing_is_sent_again_after_an_orderly_stop():
    site = Site()
    flow(site, range(5))
    site.process.machine.stop()
    site.run(0.1)
    site.process.restart()
    site.run()
    assert (list(site.process.machine.recent), site.status.sent) == ([], 5)


@pytest.mark.parametrize("limit", [{"receive_window": 4}, {"flight_bytes": 1000}])
def test_a_small_window_of_the_source_does_not_delay_the_readings(limit):
    site = Site(home={"flow": limit})
    flow(site, range(20))
    assert site.numbers == list(range(20))


def test_a_subscriber_that_comes_later_gets_no_reading_that_was_discarded_without_a_commit():
    site = Site("n < 0")
    flow(site, [0])
    site.clients.append(newcomer := Subscriber(site.city, "newcomer", "n >= 0"))
    site.run(1)
    flow(site, [1, 2])
    assert [one["n"] for one in newcomer.received] == [1, 2]


@pytest.mark.parametrize(
    ("positions", "mark", "numbered", "reserved"),
    [
        ([11, 12], (1, 12), [11, 12], 2),
        ([12], (1, 13), [None, 12, None], 1),  # the session has dropped two readings
        ([11, 14, 15], (1, 15), [11, None, None, 14], 0),  # the last one was not sent before the login
        ([11, 0, 13], (1, 13), [11], 0),  # a split message has no position
        ([], (1, 500), [], 0),  # the outbox was restored
        ([9], (1, 9), [], 0),  # the source was restored
        ([11], (2, 11), [], 0),  # the session was lost
    ],
)
def test_an_inherited_reservation_numbers_by_position(positions, mark, numbered, reserved):
    state, source = OutboxState(mark=(1, 10), reserved=128), SubscribingSource("uplink")
    source.mark, source.sent_before = mark, 14
    source.arrivals = [Arrival(b"\x80", "sensor", 1, one, 0, position=one) for one in positions]
    readings, others = split_inherited(state, source, Route())
    assert ([None if one.is_notice else one.sequence for one in readings], state.reserved) == (numbered, reserved)
    assert [one.position for one in others] == [one for one in positions if one not in numbered]


@pytest.mark.parametrize(("settled", "numbered"), [(10, [13, 14]), (12, [])])
def test_an_outbox_that_is_behind_its_session_inherits_no_numbers(settled, numbered):
    """It was restored, and a split message may have used these numbers since the backup."""
    state, source = OutboxState(mark=(1, 10), reserved=128), SubscribingSource("uplink")
    source.mark = state.mark
    source._resume(msgspec.structs.replace(WELCOME_BACK, session=1, resumed=True, positions=(settled, 14)))
    source.mark = (1, 14)
    source.arrivals = [Arrival(b"\x80", "sensor", 1, one, 0, position=one) for one in (13, 14)]
    readings, others = split_inherited(state, source, Route())
    assert [one.sequence for one in readings if not one.is_notice] == numbered
    assert len(others) == 2 - len(numbered)
