"""An uplink whose outbox, source or destination has been restored or rebuilt, and what must cross in any case."""

import pytest

from cluster.uplink.source import SubscribingSource
from cluster.wire import frames
from cluster.wire.codec import encode_frame
from cluster.wire.columns import UINT32, UINT64, pack
from cluster.wire.content import payload_attributes, take_content
from tests.sim.edge.clients import Subscriber
from tests.sim.edge.network import Broker, MemoryStore
from tests.support.cluster.uplink import Site


def payloads(site):
    return [take_content(dict(one)).payload for one in site.reader.received]


def retain(site, topic, payload):
    attributes = payload_attributes(payload, 1, True, 65_536) | {"topic": topic}
    site.sensor.publish(attributes, frames.UNTIL_UNPUBLISHED, topic)


def with_setpoints():
    site = Site()
    for topic in ("a", "b"):
        retain(site, topic, topic.encode())
    site.run()
    return site


def test_a_rebuilt_destination_gets_each_retained_value_once_and_a_restart_repeats_nothing():
    site = with_setpoints()
    site.process.restart()
    site.run()
    assert payloads(site) == [b"a", b"b"]
    for nonce in ("first", "second"):
        site.process.cut()
        retain(site, "b", nonce.encode())
        site.process.upstream = site.city = Broker(site.clock, nonce)
        site.clients[1] = site.reader = Subscriber(site.city, "reader", "true")
        site.run()
        site.reconnect()
        assert sorted(payloads(site)) == [b"a", nonce.encode()]
        assert len(site.retained()) == 2


@pytest.mark.parametrize("is_noticed_late", [False, True])
def test_values_that_wait_in_an_older_outbox_reach_a_rebuilt_destination_once(is_noticed_late):
    site = with_setpoints()
    site.process.cut()
    retain(site, "b", b"waiting")
    site.process.upstream = site.city = Broker(site.clock, "rebuilt")
    site.clients[1] = site.reader = Subscriber(site.city, "reader", "true")
    site.run()
    site.process.store._database.executescript("DELETE FROM retained; DELETE FROM state WHERE name = 'destination'")
    site.process.restart()
    if is_noticed_late:
        site.reconnect()
    site.process.machine.retained.lose("")
    site.reconnect()
    assert sorted(payloads(site)) == [b"a", b"waiting"]


def test_a_rebuilt_outbox_takes_the_retained_values_again_and_keeps_what_was_queued():
    site = with_setpoints()
    site.process.store, site.reader.received = MemoryStore(), []
    site.process.restart()
    retain(site, "b", b"new")
    site.mqtt("c", b"plain")
    site.run(3)
    assert sorted(payloads(site)) == [b"a", b"new", b"plain"]


def test_a_restored_outbox_takes_only_the_values_that_have_changed_since_its_backup():
    site = with_setpoints()
    backup = site.process.store.backup()
    retain(site, "b", b"new")
    site.run()
    site.process.store.restore(backup)
    site.reader.received = []
    site.process.restart()
    site.run(3)
    assert payloads(site) == [b"new"]


def test_a_source_that_is_restored_from_a_disk_image_skips_no_reading_whose_first_delivery_was_lost():
    source = SubscribingSource("uplink")
    source.mark = (7, 100)
    notify = frames.Notify(
        **{name: pack(UINT32, [value]) for name, value in {"run": 0, "matches": 1, "numbers": 1, "lengths": 1}.items()},
        **{name: pack(UINT64, [51]) for name in ("sequence", "positions")},
        runs=[("sensor", 1, 0)],
        payload=b"\x80",
        redelivered=bytes([frames.REDELIVERED]),
    )
    for sent, more in ((50, b""), (51, encode_frame(notify))):
        source.disconnected()
        source.connected("", "", 0)
        welcome = frames.Welcome(1, 7, 1000, 1, 1, 4096, 256, 256, 9, resumed=True, positions=(50, sent))
        source.received(encode_frame(welcome) + more, 0)
    assert [one.sequence for one in source.arrivals] == [51]


@pytest.mark.parametrize(("name", "last", "cut"), [("wave.{}", 249, 3), ("sensor{}", 250, None)])
def test_the_values_of_a_full_mqtt_message_give_way_to_the_stamps(name, last, cut):
    site = Site()
    values = {name.format(number): number for number in range(253)}
    site.sensor.publish({"\0content": f"1@{values}", **values, "station": "a", "topic": "t"})
    site.run()
    [got] = site.reader.received
    assert (len(got), got["station"], got["edge.publisher"], got[name.format(last)]) == (256, "a", "sensor", last)
    assert got.get("payload.cut") == cut


def test_a_retained_message_without_a_key_crosses_once_if_the_process_dies_while_it_requests_the_values():
    site = Site()
    site.sensor.publish({"n": 0}, 3_600_000)
    site.run()
    site.process.restart()
    site.process.machine.source.request_retained()  # as if the first start had not saved the confirmation
    site.run(3)
    assert [one["n"] for one in site.reader.received] == [0]


def test_retained_messages_without_a_key_reach_a_rebuilt_destination_once():
    site = Site()
    site.sensor.publish({"n": 0}, 3_600_000)
    site.run()
    site.process.cut()
    site.sensor.publish({"n": 1}, 3_600_000)
    site.process.upstream = site.city = Broker(site.clock, "rebuilt")
    site.clients[1] = site.reader = Subscriber(site.city, "reader", "true")
    site.run()
    site.reconnect()
    assert sorted(one["n"] for one in site.reader.received) == [0, 1]
