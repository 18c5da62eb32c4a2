"""Which devices get a hint to move to their keys. `tests/sim/combined/placement.py` makes the moves."""

from __future__ import annotations

from types import SimpleNamespace

import msgspec
import pytest

from cluster.connection_point.migration.key_hints import CLEAN_MESSAGES, MISSES_MAX, KeyHints
from cluster.connection_point.routing.forwarder import Forwarder
from cluster.connection_point.state.records import NO_OUTBOX, Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import Definition, Part, Run
from cluster.rules.bucket_homes import bucket_homes
from cluster.rules.keys import ALL_BUCKETS
from cluster.wire.columns import UINT32, pack

HOME_OF_RETIRO, HOME_OF_1 = (bucket_homes(range(48))[bucket] for bucket in (42, 18))
READING = {"x": 1, "station": "Retiro", "zone": 1}


class Point:
    """A connection point of 48, with one device and a divided condition for each of `keys`."""

    def __init__(self, *keys):
        self.session, self.forwarder = Session(1, "device", 1, 1, None, NO_OUTBOX), Forwarder([])
        self.session.traffic.published = CLEAN_MESSAGES
        self.connection = SimpleNamespace(is_mqtt=True, is_passable=True, forwarded_by=None)
        self.membership = SimpleNamespace(slot=0, others=range(1, 48), is_beside=lambda _: True)
        self.divisions = SimpleNamespace()
        self.define(*keys)
        self.hints = KeyHints(self.membership, ClientTable({1: self.connection}), self.forwarder, self.divisions)

    def define(self, *keys):
        self.divisions.definitions = {
            at: Definition(f"c{at}", "exists x", f"silent 1h per {key}", generation=at, parts=(Part(0, ALL_BUCKETS),))
            for at, key in enumerate(keys)
        }

    def measure(self):
        self.hints.begin([self.session])
        return self.hints.home(self.session)

    def home_after(self, *intervals):
        """Each interval is a list of messages, and a tuple is a split message."""
        for messages in intervals:
            self.measure()
            for message in messages:
                readings = list(map(msgspec.msgpack.encode, message if type(message) is tuple else [message]))
                run = Run("device", 1, self.session.publications.key, 1, len(readings), 0)
                self.forwarder.publish(None, (run, pack(UINT32, map(len, readings)), b"".join(readings), 0))
            self.forwarder.end_round()
        return self.measure()


def test_a_device_is_sampled_in_three_intervals_and_again_only_for_other_keys():
    point, messages = Point("station"), [{"station": "unmatched"}, "malformed", {"x": "no key"}, READING, READING]
    assert point.home_after(messages, messages, []) is None
    assert point.home_after(messages) == HOME_OF_RETIRO != HOME_OF_1
    assert point.forwarder.sample is None
    point.define("zone")
    assert point.measure() is None
    assert point.home_after(*3 * [messages]) == HOME_OF_1


@pytest.mark.parametrize(("keys", "home"), [("zone station", HOME_OF_1), ("zone station station", HOME_OF_RETIRO)])
def test_most_conditions_decide_and_then_the_oldest(keys, home):
    assert Point(*keys.split()).home_after(*3 * [[READING]]) == home


@pytest.mark.parametrize(
    "first", [[READING | {"station": 1}], [(READING, READING | {"station": 1})], MISSES_MAX * [{}]]
)
def test_gateways_and_unwatched_devices_are_given_up(first):
    point = Point("station")
    assert point.home_after(first, *5 * [[READING]]) is None
    assert point.forwarder.sample is None


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("is_passable", False),
        ("is_mqtt", False),
        ("forwarded_by", 1),
        ("is_beside", lambda _: False),
        ("published", CLEAN_MESSAGES - 1),
        ("durable_sent", 3 * CLEAN_MESSAGES),
    ],
)
def test_clients_that_would_notice_or_gain_nothing_have_no_hint(name, value):
    point = Point("station")
    (owner,) = [one for one in (point.connection, point.membership, point.session.traffic) if hasattr(one, name)]
    setattr(owner, name, value)
    assert point.home_after(*4 * [[READING]]) is None
