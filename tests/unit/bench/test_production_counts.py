"""The work per publication under the production load of `bench.sweep`, in units that no machine changes.

The state machines of four workers run in step, and each gets ROUND readings per round. Each limit is about a tenth
above the count. Raise one only with a benchmark that shows why.
"""

import cProfile
import re
from collections import Counter
from contextlib import ExitStack, closing

import msgspec
import pytest

from actors.broker.storage import session_store
from actors.broker.storage.session_stores import open_sessions
from bench.sweep import devices
from bench.sweep.devices import Devices, topic_of
from bench.sweep.generator import AT_ONCE
from bench.sweep.logins import users_document
from bench.sweep.size import parse_size
from bench.sweep.trial import PERSISTENT, Trial, configure
from cluster.messages import COORDINATOR_PEER, ClientBytes, ClientConnected, ClientReads, OperatorRequest, Store, Tick
from cluster.rules.keys import key_of_values
from cluster.testing.assembly import Assembly
from cluster.users.document import encode, users_from
from cluster.wire.codec import encode_message

WORKERS, ROUND, ROUNDS = 4, 64, 6
LIMITS = {"lane messages": 0.105, "commits": 0.017, "journal writes": 0.23, "rows": 0.017, "calls": 49}


class Workers:
    def __init__(self, config, each=ROUND):
        self.count = config.layers.connection_points
        self.devices = Devices(self.count * each, 16, is_persistent=True)
        self.lane_messages, self.now_ms, self.replies, self.batches = 0, 1000, [], []
        self.kinds = Counter()  # the messages between workers, by type
        self.assembly = Assembly(config, self._write, self.now_us, now_ms=lambda: self.now_ms)
        self.assembly.instruct = self._record
        self.settle()
        document = msgspec.json.encode(users_document(self.devices.publishers))
        users = encode(users_from(document, "users", config.directory))
        self.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": users})))
        self.tick()
        self.points = self.assembly.connection_points()
        for first in self.devices.everyone[::AT_ONCE]:
            for client in (clients := self.devices.everyone[first : first + AT_ONCE]):
                self.assembly.feed(self.points[client % self.count], ClientConnected(client, protocol="mqtt"))
            self.send([(client, self.devices.hello(client)) for client in clients])

    def now_us(self):
        return 1_800_000_000_000_000 + 1000 * self.now_ms

    def _write(self, _, client, data):
        self.replies.append((client, data))

    def _record(self, peer, instructions):
        self.batches += [(peer.slot, one.writes) for one in instructions if type(one) is Store]
        return instructions

    def send(self, reads):
        """Send each client's bytes, and then the clients' replies, until the cluster is idle."""
        while reads or self.replies:
            for slot, peer in enumerate(self.points):
                own = [ClientBytes(one, data, self.now_us()) for one, data in reads if one % self.count == slot]
                self.assembly.feed(peer, ClientReads(own))
            self.settle()
            replies, self.replies = self.replies, []
            reads = [(client, reply) for client, data in replies if (reply := self.devices.receive(client, data))]

    def settle(self):
        assembly = self.assembly
        while assembly.touched or assembly.lanes or assembly.unsynced():
            for peer in sorted(assembly.touched):
                assembly.drain(peer)
            for (sender, receiver), count in [(pair, len(lane)) for pair, lane in assembly.lanes.items()]:
                is_remote = sender.slot != receiver.slot and COORDINATOR_PEER not in (sender, receiver)
                self.lane_messages += count * is_remote
                for _ in range(count):
                    self.kinds[type(assembly.deliver(sender, receiver)).__name__] += is_remote
            for peer in assembly.unsynced():
                assembly.sync(peer)

    def tick(self, elapsed_ms=250):
        self.now_ms += elapsed_ms
        for peer in (COORDINATOR_PEER, *self.assembly.roles):
            self.assembly.feed(peer, Tick(self.now_ms))
        self.settle()

    def round(self):
        self.now_ms += 10
        self.send([(client, self.devices.publish(client)) for client in self.devices.publishers])
        assert self.devices.is_settled

    def keys(self):
        return [self.assembly.roles[peer].gauges()["fold_rows"] for peer in self.points]


def rows_written(config, earlier, measured, monkeypatch):
    """Commit the journal's batches to real stores, and return the rows of the measured ones, before any checkpoint."""
    rows, put = [], session_store.put
    with ExitStack() as stack:
        stores = [stack.enter_context(closing(open_sessions(config, slot, 1))) for slot in range(WORKERS)]
        for slot, store in enumerate(stores):
            store.read()
            store.write([write for own, writes in earlier if own == slot for write in writes])
        monkeypatch.setattr(session_store, "put", lambda *given: (rows.extend(given[-1]), put(*given)))
        for slot, writes in measured:
            stores[slot].write(writes)
        return len(rows)


@pytest.mark.full
def test_the_work_per_publication_stays_within_its_limits(tmp_path, monkeypatch):
    config = configure(Trial(parse_size(f"w{WORKERS}"), PERSISTENT, ROUND // 2, 16, 1, 1, True), str(tmp_path))
    workers = Workers(config)
    workers.round()
    for _ in range(120):
        workers.tick()
    assert min(workers.keys()) > ROUND // 2, "the condition is divided"
    workers.round()

    earlier, workers.batches, workers.lane_messages = workers.batches, [], 0
    with cProfile.Profile() as profile:
        for _ in range(ROUNDS):
            workers.round()
    workers.devices.check()

    is_broker = re.compile(r"/cluster/(?!testing/)").search
    counts = {
        "lane messages": workers.lane_messages,
        "commits": len(workers.batches),
        "journal writes": sum(len(writes) for _, writes in workers.batches),
        "rows": rows_written(config, earlier, workers.batches, monkeypatch),
        "calls": sum(one.callcount for one in profile.getstats() if is_broker(getattr(one.code, "co_filename", ""))),
    }
    each = {name: counts[name] / (ROUNDS * ROUND * WORKERS) for name in LIMITS}
    assert {name: count for name, count in each.items() if not 0 < count <= LIMITS[name]} == {}


def divided(count, each, directory):
    workers = Workers(configure(Trial(parse_size(f"w{count}"), PERSISTENT, 8, 16, 1, 1, True), directory), each)
    workers.round()
    for _ in range(120):
        workers.tick()
        if all(workers.keys()):
            return workers
    pytest.fail("the condition is not divided")


@pytest.mark.full
@pytest.mark.parametrize("count", [4, 8])
def test_the_lane_messages_per_reading_of_saturated_workers_do_not_grow_with_their_number(count, tmp_path, monkeypatch):
    """Each worker reads 24 readings at a time, which alone would take `2 * (count - 1)` messages."""
    monkeypatch.setattr(devices, "FLAPPING", 10**6)
    workers = divided(count, 24 * (count - 1), str(tmp_path))
    workers.assembly.is_saturated, publishers = True, workers.devices.publishers
    for _ in range(2):  # the first reports the saturation
        workers.lane_messages = 0
        for first in range(0, len(publishers), 24 * count):
            workers.send([(client, workers.devices.publish(client)) for client in publishers[first:][: 24 * count]])
        for _ in range(3):
            workers.tick(50)
            workers.send([])
    assert 0 < workers.lane_messages / len(publishers) <= 0.1
    workers.devices.check()


@pytest.mark.full
def test_an_alarm_does_not_involve_all_workers(tmp_path, monkeypatch):
    monkeypatch.setattr(devices, "FLAPPING", 50)
    workers = divided(8, 8, str(tmp_path))
    for _ in range(4):  # the first ones find that the alarm's key has no other writer
        workers.tick()
        workers.lane_messages = 0
        workers.send([(50, workers.devices.publish(50))])
    assert 0 < workers.lane_messages <= 8, "asking the peers would add 28"
    workers.devices.check()


@pytest.mark.full
def test_a_view_change_takes_five_messages_per_pair_of_workers(tmp_path):
    workers = divided(8, 8, str(tmp_path))
    workers.kinds.clear()
    workers.assembly.coordinator._steps.flush()
    workers.assembly.drain(COORDINATOR_PEER)
    workers.settle()
    assert +workers.kinds == dict.fromkeys(["Mark", "Switch", "StreamEnd", "EpochEnd", "EpochEnded"], 8 * 7)
    assert len(encode_message(workers.assembly.coordinator._shared.current_view.prepare())) < 2000, "not 8 KiB per copy"


@pytest.mark.full
def test_devices_that_start_at_their_keys_are_spread_evenly_and_agree_with_the_cluster(tmp_path):
    workers = divided(4, 16, str(tmp_path))
    slots = workers.devices.slots_at_keys(4)
    assert Counter(slots[client] for client in workers.devices.publishers) == dict.fromkeys(range(4), 16)
    at_home = 0
    for client in workers.devices.publishers:
        sessions = workers.assembly.roles[workers.points[slots[client]]].machine.parts.table.sessions.values()
        key = key_of_values([topic_of(client)])
        at_home += any(key in rule.running_rule.rows for one in sessions for rule in one.rule_subscriptions.values())
    counts = workers.keys()
    assert at_home == sum(min(count, 16) for count in counts)
