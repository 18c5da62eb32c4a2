"""One workload enters every fast path, and none if `fast_paths.ENABLED` is false."""

import sqlite3
import sys
from contextlib import closing
from functools import cache
from pathlib import Path

import numpy as np
import pyarrow as pa

from actors.broker.storage import checksums
from cluster.client.core.attributes import AttributePacker
from cluster.client.core.tables import pack_rows
from cluster.config import MqttSettings
from cluster.config.listeners import MqttPayload
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.outbox import MemoryQueue
from cluster.exit_point.marks import WrittenMarks
from cluster.exit_point.matched import merge
from cluster.helpers import fast_paths
from cluster.language.queue_policy import Policy
from cluster.messages import Batch, Deliver, GroupMember, Matched, MatchedRun, MatcherHits, Run, SubscriptionChange
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import Properties, PublishPacket, SubscribePacket, TopicRequest
from cluster.mqtt.payloads import PayloadReader
from cluster.users.document import Role
from cluster.users.permission import Permission
from cluster.wire.columns import UINT32, UINT64, pack
from tests.support.cluster.connection_point import Edge
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.steps import acknowledge, publish, with_persistent_subscriber
from tests.unit.matcher.changes_support import AP4, FORM, Bench

ROOT = Path(__file__).parents[2]
POINT = "cluster/connection_point"
DELIVERY = f"{POINT}/delivery"

PATHS = {
    # Reading
    "SDK attributes": ("cluster/client/core/attributes.py", "packed = self._encode(reading)"),
    "SDK table": ("cluster/client/core/tables.py", "yield map(encode, "),
    "PUBLISH decoder": ("cluster/mqtt/plain_reading.py", "return PublishPacket("),
    "PUBLISH without a frame": (f"{POINT}/endpoints/single_readings.py", "state.unacknowledged.append(taken)"),
    "only message in flight": ("cluster/mqtt/publishing.py", "return encode_plain_puback(packet_id)"),
    "several PUBACKs": ("cluster/mqtt/plain_reading.py", "packet_ids = struct.unpack("),
    "PUBACK without a frame": ("cluster/mqtt/exchanges.py", "self._range = sent_range.without("),
    "flat payload": ("cluster/payloads/reader.py", "values = self._read_flat(payload, capacity)"),
    "nested payload": ("cluster/payloads/reader.py", "values = self._read_nested("),
    "one-word payload": ("cluster/payloads/reader.py", "values = _read_word("),
    "list payload": ("cluster/payloads/reader.py", "readings = _decode_flat_list(payload)"),
    "described payload": ("cluster/payloads/reader.py", "return [Described({**found"),
    "allowed topic": ("cluster/users/publishing_rights.py", "return publication  # the topic decides"),
    "appended role values": ("cluster/users/publishing_rights.py", "publication[1:], self._appended)"),
    # Subscribing and retaining
    "parsed filter": ("cluster/mqtt/subscribing.py", "return parsed.filter"),
    "no retained messages": (f"{POINT}/subscribing/subscription_intake.py", "del subscriptions.serving[number], "),
    "overwritten own message": (f"{POINT}/retained/replacing.py", "self._store.overwrite("),
    # Routing and joining
    "packed round": ("cluster/wire/rounds.py", "readings = _encode(runs)"),
    "numbers for one exit point": ("cluster/access_point/machine.py", "return [key[1]] * len(runs), sequences"),
    "result for one exit point": ("cluster/matcher/machine.py", "return [_Part(batch.exit_points[0]"),
    "few hits of parts": ("cluster/matcher/divided.py", "return self._resolve_few("),
    "released round": ("cluster/exit_point/machine.py", "self._release_round(share.runs, results)"),
    "small join": ("cluster/exit_point/small_join.py", "if len(answers) == 1 and"),
    "merge for one client": ("cluster/exit_point/matched.py", "merged[place] = payload, {"),
    "confirmed only run": ("cluster/exit_point/settlement.py", "del self.tokens[token], publisher.pending[0]"),
    "settled only run": ("cluster/exit_point/settlement.py", "self._acknowledge(key, publisher, done, 1,"),
    "stored mark of a reading": ("cluster/exit_point/marks.py", "# fast path for a device's matched reading"),
    # Queueing
    "watermarks of long runs": (f"{DELIVERY}/notification_intake.py", "self._watermarks.take_runs("),
    "merged deliveries": (f"{DELIVERY}/notification_intake.py", "self.gathered.append(message)"),
    "equal shares": (f"{DELIVERY}/notification_shares.py", "return zip(sessions, repeat(chunk)"),
    "shares of everything": (f"{DELIVERY}/notification_shares.py", "return _split_broadcast("),
    "large shares": (f"{DELIVERY}/notification_shares.py", "return _split_with_numpy("),
    "share of one": (f"{DELIVERY}/notification_shares.py", "index = chosen[0]"),
    "one split message": (f"{DELIVERY}/split_messages.py", "run=0, sequence=last)"),
    "comparison with a number": ("cluster/language/compiler.py", "return number"),
    "policy of one match": (f"{POINT}/queue/outbox.py", "return ((rank, chunk,"),
    "policy of one notification": (f"{POINT}/queue/outbox.py", "return ((max(ranks), chunk,"),
    "whole queue in a frame": (f"{POINT}/queue/outbox.py", "chunk = joined([entry.chunk for entry in self._fresh])"),
    "few live matches": (f"{POINT}/queue/chunk.py", "return self  # all are live"),
    "few drops": (f"{POINT}/queue/drops.py", "drops.counts.get(number, 0) + 1"),
    "quiet readings of an alarm": ("cluster/rules/running.py", "keys.append(key)"),
    "one database row": ("actors/broker/storage/checksums.py", "database.execute(table.insert_one"),
    # Writing
    "QoS 0 without the queue": (f"{DELIVERY}/notification_writer.py", "outbox.flight.bypass(count)"),
    "QoS 0 direct encoder": ("cluster/mqtt/connection.py", "return direct.encode(payload)"),
    "QoS 1 without a frame": (f"{POINT}/endpoints/mqtt_clients.py", "record_sent(durable, sent)"),
    "PUBLISH encoder": ("cluster/mqtt/delivering.py", "plain = plain_packets("),
    "retained encoder": ("cluster/mqtt/plain_delivery.py", "return [_RETAINED_QOS_0 +"),
    "direct PUBACK": ("cluster/mqtt/publishing.py", "return encode_plain_puback(message."),
}
"""For each fast path, a file and the text of its one line that runs only on that path."""


def devices_and_clean_subscribers():
    fleet = Fleet(4, mqtt=MqttSettings(payloads=[MqttPayload("list", split=True)]))
    for qos in (0, 0, 1):
        publish(fleet, [1, 2, 3, 4], qos)
        fleet.wait(50)
    fleet.send({1: PublishPacket("t", b"1", 1, packet_id=1, properties=Properties(content_type="text/plain"))})
    fleet.settle()
    for payload in (b"21.5", b'{"a": {"b": 1}}'):
        fleet.send({1: PublishPacket("t", payload, retain=True)})
        fleet.settle()
    fleet.send({1: PublishPacket("list", b'[{"a": 1}, {"a": 2}]')})
    fleet.send({2: SubscribePacket(1, (TopicRequest("t", 1), TopicRequest("where/* then when a > 1 per all/r", 0)))})
    fleet.wait(100)
    fleet.send({1: PublishPacket("r", b'{"a": 0}')})
    fleet.settle()
    for count in (1, 130):  # the two subscribers get different shares
        fleet.send({1: encode(PublishPacket("t", b"1"), 5) + count * encode(PublishPacket("u", b"1"), 5)})
        fleet.settle()
    fleet.send({0: b"\xe0\0"})
    fleet.wait(50)
    fleet.send({1: PublishPacket("unmatched", b"1", retain=True)})
    fleet.settle()


def persistent_subscriber():
    fleet, _ = with_persistent_subscriber(2)
    publish(fleet, [1])
    fleet.written.clear()
    for devices in ([1], [1, 2]):
        publish(fleet, devices, 1)
        assert acknowledge(fleet) == len(devices)
    publish(fleet, [1, 2], 1)
    fleet.send({0: b"\x40\2" + fleet.got(0)[1].packet_id.to_bytes(2)})  # out of order


def several_exit_points():
    edge = Edge()
    for slot in range(2):
        edge.machine.parts.notification_intake.deliver(slot, Deliver([], *[b""] * 9))


def divided_condition():
    bench = Bench()
    bench.change(SubscriptionChange(1, 1 << 20, FORM, GroupMember(0, 0, True, per="a", buckets=1)))
    bench.tell(AP4, Batch(1, [0], 1, [Run("p", 1, 1, 1, 1, 0)], [0], [1], pack(UINT32, [4]), b"\x81\xa1a\x01"))


def slow_consumer():
    queue = MemoryQueue(window=1, flight_bytes=1000, queue_messages=1, queue_bytes=1000, frame_bytes=1000)
    queue.set_policy(0, Policy("drop_oldest"))
    queue.set_policy(1, Policy("drop_newest"))
    for numbers in ([0], [0], [0, 1], [0]):
        hits = pack(UINT32, [len(numbers)]), pack(UINT32, numbers)
        queue.push(Chunk([("p", 1, 1)], bytes(4), pack(UINT64, [1]), pack(UINT32, [1]), *hits, b"\x80"))
        queue.take()
        queue.settle()
    queue.waiting()[0].only(np.ones(2, bool))


def stored_data():
    one = pack(UINT32, [1])
    hits = MatcherHits(bytes(4), one, bytes(8), one, bytes(4), one, b"\x80")
    merge([hits])
    WrittenMarks().add(Matched(1, 1, [MatchedRun("p", 1, 1, 1, 0, 0, 0)], [hits]))
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE t (k PRIMARY KEY, v, t_crc)")
        checksums.put(database, checksums.Table("t", ("k",), ("v",)), [(1, 2)])


def sdk_publication():
    packer, payloads = AttributePacker(), PayloadReader()
    permission = Permission("user", "role", Role(publish="all", set={"owner": "{user}"}))
    for _ in range(2):
        permission.published(packer.pack({"a": 1}), payloads, is_mqtt=False)
    Permission("user", "role", Role(publish='topic == "t"')).published(packer.pack({"topic": "t"}))
    list(pack_rows(pa.table({"a": [1]}), packer))
    payloads.describe("t", b'{"a": 1}')


WORKLOADS = (
    devices_and_clean_subscribers,
    persistent_subscriber,
    several_exit_points,
    divided_condition,
    slow_consumer,
    stored_data,
    sdk_publication,
)


@cache
def places():
    """Return the name of the fast path at each (file, line number) of PATHS."""
    found = {}
    for name, (file, text) in PATHS.items():
        lines = (ROOT / file).read_text(encoding="utf-8").splitlines()
        numbers = [number for number, line in enumerate(lines, 1) if text in line]
        assert len(numbers) == 1, f"{name}: {file} has {text!r} in the lines {numbers}"
        found[str(ROOT / file), numbers[0]] = name
    return found


def entered():
    """Run the workloads, and return the names of the fast paths that they enter."""
    files, lines, former = {file for file, _ in places()}, set(), sys.gettrace()

    def trace(frame, *_):
        if frame.f_code.co_filename not in files:
            return None
        lines.add((frame.f_code.co_filename, frame.f_lineno))
        return trace

    sys.settrace(trace)
    try:
        for workload in WORKLOADS:
            workload()
    finally:
        sys.settrace(former)
    return {name for place, name in places().items() if place in lines}


def test_the_workloads_enter_every_fast_path():
    assert PATHS.keys() - entered() == set()


def test_they_enter_none_with_the_switch_off(monkeypatch):
    monkeypatch.setattr(fast_paths, "ENABLED", False)
    assert entered() == set()
