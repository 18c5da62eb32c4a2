"""Simulates subscriptions with `since` on the real state machines: a late subscriber gets what an early one got.

Lanes, sockets, disks, cuts and reads of the output are scheduled at random. Each seed aims one fault at one step of the
seam, and adds random ones. Queues are tiny, so subscriptions keep falling back to the output. In half of the seeds the
exit points behave as with a store, where a crash loses the rows that were delivered but not committed.

    python -m tests.sim.replay --seeds 1000
    python -m tests.sim.replay --seeds 100 --mutants
"""

import argparse
import random
import sys
from collections import Counter, defaultdict
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from unittest.mock import patch

import msgpack
import msgspec

from cluster import config as settings
from cluster.client.core.inbox import Inbox
from cluster.client.core.outcomes import Ended, Moving, Restored
from cluster.client.core.protocol import ClientProtocol, Durable
from cluster.client.core.publishing import Offer
from cluster.client.core.served import ServedPast
from cluster.connection_point.past import cuts, feeding, replays
from cluster.connection_point.state.replay import Replay
from cluster.exit_point.cuts import Cuts
from cluster.exit_point.machine import ExitPoint
from cluster.exit_point.marks import WrittenMarks
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    AppendOutput,
    ClientBytes,
    ClientClosed,
    ClientConnected,
    CutOutput,
    Died,
    OperatorRequest,
    Peer,
    ReadPast,
    Received,
    SealOutput,
)
from cluster.testing.assembly import Assembly
from cluster.wire.codec import decode_message, encode_message
from tests.support.clients.inboxes import consume
from tests.support.cluster.clocks import origins
from tests.support.cluster.crashes import crash_peer

START_US = 1_750_000_000_000_000
LAYERS = ("connection_point", "access_point", "matcher", "exit_point")
STEPS = ("opening", "cutting", "reading", "backlog", "live", "fallen back")
FAULTS = (*(f"{fault} {layer}" for fault in ("crash", "scale") for layer in LAYERS), "move", "disconnect")
AIMS = list(product(STEPS, FAULTS))
FILTER = "k != 0"
RULE = "then when k == 1 per p"


def step_of(replay):
    if replay.is_live:
        return "backlog" if replay.is_behind else "live"
    if replay.cursor.is_caught_up:
        return "fallen back"
    return "reading" if replay.target is not None else "cutting" if replay.is_cutting else "opening"


@dataclass(eq=False)
class Wire:
    number: int
    peer: Peer
    client: Client
    up: list = field(default_factory=list)
    down: list = field(default_factory=list)
    """None marks the end of the connection."""


class Client:
    """The SDK's protocol state machine on simulated sockets. It reconnects and migrates as the SDK does."""

    def __init__(self, world, name, durable=None):
        self.world, self.name = world, name
        self.protocol = ClientProtocol(name, world.rng.getrandbits(60), world.rng.choice([2, 8]), durable=durable)
        self.wire = self.former = self.home = None

    def connect(self):
        world = self.world
        serving = sorted(world.assembly.serving - ({self.former.peer} if self.former else set()))
        if self.wire is None and serving:
            peer = self.home if self.home in serving and world.rng.random() < 0.8 else world.rng.choice(serving)
            world.connections += 1
            self.wire = world.wires[world.connections] = Wire(world.connections, peer, self)
            world.assembly.feed(peer, ClientConnected(world.connections))
            self.protocol.connection_made()
            self.write()

    def write(self):
        frames = self.protocol.take_output()
        if self.wire is not None:
            self.wire.up += frames
        if self.former is not None:
            self.former.up += self.protocol.former.take_output()

    def lose(self, wire):
        if wire is None:
            return
        if self.world.wires.pop(wire.number, None) is not None:
            self.world.assembly.feed(wire.peer, ClientClosed(wire.number))
        if wire is self.former:
            self.former = None
            self.protocol.settle()
        elif wire is self.wire:
            self.wire = None
            self.protocol.connection_lost()
        self.write()

    def receive(self, wire):
        data = wire.down.pop(0)
        if data is None:
            self.lose(wire)
        elif wire is self.former:
            self.protocol.former.receive(data)
            if self.protocol.former.over:
                self.lose(wire)
        else:
            for outcome in self.protocol.receive(data):
                if isinstance(outcome, Moving):
                    self.protocol.part()
                    self.former, self.wire = wire, None
                    self.connect()
                elif isinstance(outcome, Restored):
                    self.protocol.former.confirm()
                elif isinstance(outcome, Ended):
                    assert outcome.reconnect, outcome
                    if outcome.address:
                        self.home = Peer(CONNECTION_POINT, int(outcome.address.rpartition(":")[2]))
                    self.lose(wire)
                else:
                    assert getattr(outcome, "error", None) is None, outcome.error
        self.write()


class Publisher(Client):
    def __init__(self, world, name):
        super().__init__(world, name)
        self.offers, self.readings = [], []

    def publish(self):
        reading = {"p": self.name, "n": len(self.offers) + 1, "k": self.world.rng.randrange(3)}
        self.readings.append(reading)
        self.offers.append(Offer((msgpack.packb(reading),), 1))
        self.protocol.publishing.offer(self.offers[-1])
        self.write()


class Subscriber(Client):
    """Records the (n, kind of result) of each notification by publisher. A durable one skips flagged redeliveries."""

    def __init__(self, world, name, text, *, durable):
        super().__init__(world, name, Durable() if durable else None)
        self.text, self.inbox, self.request = text, Inbox(), None
        self.received = defaultdict(list)
        self.before = self.after = None
        """How many publications were acknowledged before the request, and offered before its answer."""
        self.position = 0
        self.is_paused = False

    def subscribe(self):
        if self.request is None:
            self.before = {one.name: one.protocol.publishing.acknowledged for one in self.world.publishers}
            self.request = self.protocol.requests.open(self.text, "block")
            self.protocol.delivery.open(self.request.number, self.inbox)
            self.write()

    def receive(self, wire):
        super().receive(wire)
        if self.after is None and self.request is not None and self.protocol.requests.filter_of(self.request.number):
            self.after = {one.name: len(one.offers) for one in self.world.publishers}

    def work(self):
        while self.inbox.queue:
            one = consume(self.protocol.delivery, self.inbox)
            if one.what == "restarted":
                assert self.protocol.durable is None, f"the rule of {self.name} has restarted"
                self.received.clear()
            elif one.position and one.position <= self.position:
                assert one.redelivered, f"{self.name} gets position {one.position} after {self.position}"
            else:
                self.received[one.publisher].append((one.attributes["n"], one.what if RULE in self.text else ""))
                self.position = one.position
        self.protocol.report_consumed()
        self.write()


class World:
    """One seed: a cluster with `output.all`, its network and its clients."""

    def __init__(self, seed, **sizes):
        rng = self.rng = random.Random(seed)
        self.aim = AIMS[seed % len(AIMS)]
        self.has_store = rng.random() < 0.5
        self.fault_rate = rng.choice([0, 0.02, 0.06])
        config = settings.Config(
            layers=settings.Layers(**{f"{layer}s": rng.randint(1, 2) for layer in LAYERS} | sizes),
            timing=settings.Timing(client_heartbeat_ms=10**8, role_heartbeat_ms=10**6, role_lost_ms=10**8),
            folding=settings.FoldingSettings(grace_ms=500),
            transitions=settings.Transitions(move_clients_ms=500),
            output=settings.OutputSettings(path="output", all=True),
            flow=settings.Flow(queue_messages=rng.choice([3, 30]), stall_ms=10**8),
            durable=settings.Durable(queue_messages=rng.choice([6, 1000]), max_deliver=10**6),
        )
        self.now_ms, self.connections, self.wires, self.slow_work, self.slow_lanes = 1000, 0, {}, [], set()
        self.records = defaultdict(list)
        self.hit, self.reads = None, 0
        self.assembly = Assembly(
            config, self._output, self._time_us, now_ms=lambda: self.now_ms, origin_ms=origins(rng)
        )
        self.assembly.stopper, self.assembly.instruct = self._stop, self._instruct
        self.publishers = [Publisher(self, name) for name in "pqrs"]
        self.early = Subscriber(self, "early", FILTER, durable=True)
        self.late = [
            Subscriber(self, "plain", f"{FILTER} since 1h", durable=False),
            Subscriber(self, "durable", f"{FILTER} since 1h", durable=True),
            Subscriber(self, "sink", f"{FILTER} since now", durable=True),
            Subscriber(self, "ended", f"{FILTER} since 1h before now", durable=rng.random() < 0.5),
            Subscriber(self, "rule", f"{FILTER} {RULE} since 1h", durable=rng.random() < 0.7),
        ]
        self.clients = [*self.publishers, self.early, *self.late]

    # The processes and their surroundings

    def _time_us(self):
        return START_US + 1000 * self.now_ms + self.reads

    def _output(self, peer, connection, data):
        if connection in self.wires:
            self.wires[connection].down.append(data)

    def _stop(self, peer, incarnation):
        if self.assembly.incarnations.get(peer) == incarnation:
            for wire in self.wires.values():
                wire.down += [None] * (wire.peer == peer)
        self.assembly.stop(peer, incarnation)

    def _instruct(self, peer, instructions):
        """Defer cuts and reads, and record the rows that a crash may lose."""
        for one in instructions:
            if isinstance(one, AppendOutput):
                self.records[peer.slot].append(one.matched)
            elif isinstance(one, SealOutput):
                self.assembly.matched_disk.slot(peer.slot).sync()
            elif isinstance(one, CutOutput | ReadPast):
                self.slow_work.append(partial(self._perform, peer, self.assembly.incarnations[peer], one))
        if peer.layer == EXIT_POINT and peer in self.assembly.roles:
            self.assembly.roles[peer].machine._written.has_store = self.has_store
        return [one for one in instructions if not isinstance(one, CutOutput | ReadPast)]

    def _perform(self, peer, incarnation, instruction):
        if self.assembly.incarnations.get(peer) != incarnation:
            return
        disk = self.assembly.matched_disk
        if isinstance(instruction, ReadPast):
            self.assembly.feed(peer, disk.read(instruction, self.rng.choice([1, 4, 50])))
            return
        cut = disk.cut(peer.slot, instruction)
        for slot, end in cut.offsets.items():
            disk.slot(slot).durable = end
        self.assembly.feed(peer, cut)

    def crash(self, peer):
        incarnation = self.assembly.incarnations[peer]
        if peer.layer == EXIT_POINT and self.has_store:
            log, records, self.records[peer.slot] = (
                self.assembly.matched_disk.slot(peer.slot),
                self.records[peer.slot],
                [],
            )
            stamps, log.rows, log.marks = log.stamps[: log.durable], [], WrittenMarks()
            for record in records:
                if len(log.rows) < log.durable:
                    log.keep(record)
                    self.records[peer.slot].append(record)
            log.stamps = stamps
        crash_peer(self.assembly, peer, lambda count: self.rng.randint(0, count))
        for wire in [wire for wire in self.wires.values() if wire.peer == peer]:
            wire.client.lose(wire)
        self.assembly.feed(COORDINATOR_PEER, Died(peer, incarnation, "by the test"))

    def tick(self):
        self.now_ms += 50
        for peer in (COORDINATOR_PEER, *self.assembly.roles):
            self.assembly.tick(peer)

    def _deliver(self, sender, receiver):
        message = decode_message(encode_message(self.assembly.take(sender, receiver)))
        self.assembly.feed(receiver, Received(sender, message))
        self.assembly.see_flushed(sender)

    def _up(self, wire):
        self.reads += 1  # no two reads have the same time
        self.assembly.feed(wire.peer, ClientBytes(wire.number, wire.up.pop(0), self._time_us()))

    def step(self):
        """Run one event that can happen next, and return whether there was any."""
        assembly = self.assembly
        found = [partial(self._deliver, *lane) for lane in assembly.lanes if lane not in self.slow_lanes]
        found += [partial(assembly.drain, peer) for peer in sorted(assembly.touched)]
        found += [partial(self._up, wire) for wire in self.wires.values() if wire.up]
        found += [partial(wire.client.receive, wire) for wire in self.wires.values() if wire.down]
        if not found or self.rng.random() < 0.3:
            found += [partial(assembly.sync, peer) for peer in assembly.unsynced()]
            found += [
                lambda at=at: self.slow_work.pop(at)()
                for at, work in enumerate(self.slow_work)
                if work.args[0] not in self.slow_lanes
            ]
        if found:
            self.rng.choice(found)()
        return bool(found)

    def replays(self):
        for peer in self.assembly.connection_points():
            for replay, session in self.assembly.roles[peer].machine.parts.replays.sessions.items():
                yield peer, session, replay

    # Faults and clients

    def fault(self, name, home, client):
        rng, (kind, _, layer) = self.rng, name.partition(" ")
        peers = sorted(peer for peer in self.assembly.roles if peer.layer == layer)
        if kind == "disconnect":
            client.lose(client.wire)
        elif kind == "crash" and peers:
            self.crash(home if home in peers else rng.choice(peers))
        elif kind != "crash":
            sizes = [size for size in (1, 2, 3) if size != len(peers)]
            wanted = (
                {"replace": [[CONNECTION_POINT, home.slot]]} if kind == "move" else {f"{layer}s": rng.choice(sizes)}
            )
            self.assembly.request(OperatorRequest("scale", msgspec.json.encode(wanted)))

    def act(self):
        rng, what = self.rng, self.rng.random()
        subscriber = rng.choice(self.late)
        if what < self.fault_rate and self.assembly.coordinator._shared.recovery is None:
            self.fault(rng.choice(FAULTS), rng.choice(self.assembly.connection_points()), rng.choice(self.clients))
        elif what < 0.12:
            # A stalled lane, or a process with a stalled disk, holds up part of a step of the seam.
            lanes = list(product(sorted(self.assembly.roles), repeat=2))
            self.slow_lanes = set(rng.sample([*lanes, *sorted(self.assembly.roles)], rng.choice([0, len(lanes) // 5])))
        elif what < 0.14:
            subscriber.is_paused = not subscriber.is_paused
        elif what < 0.2:
            subscriber.subscribe()
        elif what < 0.45:
            rng.choice(self.publishers).publish()
        elif what < 0.8:
            for one in (self.early, *self.late):
                if not one.is_paused:
                    one.work()
            rng.choice(self.clients).connect()
            rng.choice(self.clients).connect()
        else:
            self.tick()

    def run(self):
        self.start()
        for _ in range(2500):
            if not self.step() or self.rng.random() < 0.1:
                self.act()
            aimed = () if self.hit else (one for one in self.replays() if step_of(one[2]) == self.aim[0])
            if (found := next(iter(aimed), None)) is not None and self.rng.random() < 0.1:
                self.hit = self.aim
                self.fault(self.aim[1], found[0], next(one for one in self.late if one.name == found[1].client_id))
        self.finish()

    def start(self):
        self.early.subscribe()
        self.heal(lambda: self.early.after is not None)
        self.publish(3)

    def publish(self, count):
        for publisher in self.publishers * count:
            publisher.publish()

    def subscribe(self):
        for one in self.late:
            one.subscribe()

    def wait(self, ticks):
        self.heal(partial(next, iter([False] * ticks + [True])))

    def finish(self):
        self.slow_lanes = set()
        self.subscribe()
        self.heal(self._is_at_rest)
        self.check()

    def heal(self, is_done):
        for ticks in range(1, 600):
            for _ in range(20_000):
                if not self.step():
                    break
            if is_done():
                return
            self.tick()
            for client in self.clients:
                client.connect()
                if ticks % 40 == 0:  # the SDK gives up on a migration that the cluster has cancelled
                    client.lose(client.former)
            for subscriber in (self.early, *self.late):
                subscriber.work()
        raise AssertionError(f"never at rest: {[(one[1].client_id, step_of(one[2])) for one in self.replays()]}")

    def _is_at_rest(self):
        points = [self.assembly.roles[peer].machine for peer in self.assembly.connection_points()]
        return (
            all(offer.settled for one in self.publishers for offer in one.offers)
            and all(one.protocol.state == "open" and one.former is None for one in self.clients)
            and all(one.after is not None and not one.inbox.queue for one in self.late)
            and all(not one.protocol.requests.restoring for one in self.late)
            and all(replay.failure is not None or not replay.is_behind for _, _, replay in self.replays())
            and not any(session.queue.unsettled for one in points for session in one.parts.table.sessions.values())
            and not any(one.parts.client_departure.addresses or one.parts.membership.recovering for one in points)
        )

    def check(self):
        plain, durable, sink, ended, rule = self.late
        assert ended.inbox.failure is not None and ended.inbox.failure.code == "expired", ended.inbox.failure  # noqa: PT018
        for one in (plain, durable, sink, rule):
            assert one.inbox.failure is None, one.inbox.failure
            assert not one.protocol.delivery.dropped, f"{one.name}: {one.protocol.delivery.dropped}"
        for publisher in self.publishers:
            name = publisher.name
            readings = [one for one in publisher.readings if one["k"]]
            wanted = [(one["n"], "") for one in readings]
            if not self.early.protocol.delivery.dropped:  # its tiny quota has no output to fall back to
                assert self.early.received[name] == wanted, f"early got {self.early.received[name]} of {name}"
            for one in (plain, durable):
                assert one.received[name] == wanted, f"{one.name} got {one.received[name]} of {name}, not {wanted}"
            got = sink.received[name]
            assert got == wanted[len(wanted) - len(got) :], f"sink got {got} of {name}, not the end of {wanted}"
            assert len(got) >= sum(n > sink.after[name] for n, _ in wanted), f"sink got only {got} of {name}"
            got = ended.received[name]
            assert got == wanted[: len(got)], f"ended got {got} of {name}, not the start of {wanted}"
            assert len(got) >= sum(n <= ended.before[name] for n, _ in wanted), f"ended got only {got} of {name}"
            states = [False, *(one["k"] == 1 for one in readings)]
            results = [
                (one["n"], "entered" if now else "left")
                for one, was, now in zip(readings, states, states[1:], strict=False)
                if was != now
            ]
            assert rule.received[name] == results, f"rule got {rule.received[name]} of {name}, not {results}"


# Schedules that random seeds rarely reach


def matcher_lags(seed):
    """One matcher has matched publications before the subscriptions arrive, and the other has yet to receive them."""
    _subscribe_while_stalled(seed, [(Peer("access_point", 0), Peer("matcher", seed % 2))])


def results_lag(seed):
    """Publications were matched before the subscriptions arrived, and the results have yet to reach the exit point."""
    _subscribe_while_stalled(seed, [(Peer("matcher", slot), Peer(EXIT_POINT, 0)) for slot in (0, 1)])


def _subscribe_while_stalled(seed, lanes):
    world = World(seed, access_points=1, matchers=2)
    world.start()
    world.wait(3)
    world.slow_lanes = set(lanes)
    world.publish(3)
    world.wait(1)
    world.subscribe()
    world.wait(10)
    world.finish()


def publishers_move_during_a_cut(seed):
    """One exit point answers the cut and leaves. The other answers after it has taken over the publishers."""
    world = World(seed, exit_points=2)
    world.start()
    world.slow_lanes = {Peer(EXIT_POINT, 0)}
    with patch.object(cuts, "REPEAT_MS", 10**6):
        world.subscribe()
        world.wait(5)
        world.publish(3)
        world.wait(1)
        world.assembly.request(OperatorRequest("scale", b'{"exit_points": 1}'))
        world.wait(10)
        world.publish(3)
        world.wait(1)
        world.slow_lanes = set()
        world.wait(1)
    world.finish()


def publisher_stays_away(seed):
    """A crash loses the notifications of stored rows. Their publishers stay away, so only the output has them."""
    world, points = _apart(seed)
    world.subscribe()
    world.wait(10)
    world.slow_lanes = {lane := (Peer(EXIT_POINT, 0), points[0])}
    world.publish(2)
    world.wait(0)
    world.assembly.lanes.pop(lane)
    world.slow_lanes, world.clients = set(), [world.early, *world.late]
    world.crash(points[1])
    world.wait(20)
    world.clients += world.publishers
    stored = world.late[0].received
    assert all(len(stored[one.name]) == sum(bool(reading["k"]) for reading in one.readings) for one in world.publishers)
    world.finish()


def interrupted_at_the_start(seed):
    """Publications from before `since now` are in flight at the cut, and the backlog is lost after the first."""
    world, points = _apart(seed)
    world.wait(3)
    cut = points[0], Peer(EXIT_POINT, 0)
    world.slow_lanes = {cut, *product(points[1:], [peer for peer in world.assembly.roles if peer.layer == LAYERS[1]])}
    world.publish(6)
    world.wait(1)
    world.late[2].subscribe()
    world.wait(3)
    world.slow_lanes = {cut}
    world.wait(0)
    world.slow_lanes = set()
    ((_, _, replay),) = world.replays()
    while not replay.marks and world.step():
        pass
    replay.interrupt()
    world.publish(2)
    world.finish()


def retransmitted_from_before_the_start(seed):
    """Rows from before `since now` are delivered again after a crash, and the backlog is lost after the first."""
    world, points = _apart(seed)
    world.wait(3)
    world.slow_lanes = {lane := (Peer(EXIT_POINT, 0), points[0])}
    world.publish(6)
    world.wait(1)
    world.assembly.lanes.pop(lane)
    world.slow_lanes, world.clients = set(), [world.early, *world.late]
    world.crash(points[1])
    world.late[2].subscribe()
    world.wait(30)
    world.clients += world.publishers
    ((_, _, replay),) = world.replays()
    for publisher in world.publishers:
        publisher.connect()
    while not replay.marks and world.step():
        pass
    replay.interrupt()
    world.publish(2)
    world.finish()


def _apart(seed):
    """Return a started world with the subscribers at one connection point and the publishers at another."""
    world = World(seed, connection_points=2, exit_points=1)
    world.has_store, points = False, [Peer(CONNECTION_POINT, slot) for slot in (0, 1)]
    for client in world.clients:
        while client.wire is None or client.wire.peer != points[client in world.publishers]:
            client.lose(client.wire)
            world.heal(lambda: len(world.assembly.serving) == 2)
            client.connect()
    world.start()
    return world, points


SCHEDULES = {
    "cut-without-barrier": results_lag,
    "cut-before-release": matcher_lags,
    "cut-survives-view-change": publishers_move_during_a_cut,
    "recovery-ignored": publisher_stays_away,
    "written-rows-go-live": retransmitted_from_before_the_start,
}
"""The schedules that catch a mutant, by its name."""

# Mutants


def _cut_without_barrier(self, connection_point, request, view, begin=Cuts.begin):
    if not begin(self, connection_point, request, view):
        return []
    self.pending[connection_point].matchers.clear()
    return self.step()


def _cut_survives_view_change(self, view, prepare=ExitPoint._prepare):
    pending = dict(self._cuts.pending)
    prepare(self, view)
    self._cuts.pending = pending


def _keeps_full_backlog(self):
    self.backlog = type(self.rows)() if self.backlog is not None else None


def _forgets_marks(self, saved, resume=Replay.resume):
    resume(self, msgspec.structs.replace(saved, marks=[]))


def _client_without_marks(self):
    self.cursor, self.is_caught_up = b"", False
    self.marks = type("Marks", (), {"take": lambda *_: set()})()


MUTANTS = {
    "cut-without-barrier": (Cuts, "begin", _cut_without_barrier),
    "cut-before-release": (ExitPoint, "_progress", lambda self: {}),
    "cut-survives-view-change": (ExitPoint, "_prepare", _cut_survives_view_change),
    "no-marks": (feeding, "_new_of", lambda replay, chunk: chunk),
    "marks-not-stored": (Replay, "resume", _forgets_marks),
    "position-not-moved": (replays.Replays, "take_over", lambda *_: None),
    "overflow-stays-live": (Replay, "interrupt", _keeps_full_backlog),
    "recovery-ignored": (replays.Replays, "recover", lambda self: None),
    "written-rows-go-live": (replays, "_beyond", lambda chunk, marks: chunk),
    "client-without-marks": (ServedPast, "__init__", _client_without_marks),
}


def run(seed, mutant=None, schedule=None):
    """Run one seed, with a fixed schedule if one is given. Return the (step, fault) that it has hit, or None."""
    with ExitStack() as stack:
        stack.enter_context(
            patch.multiple(replays, CUT_MS=100, CHECKPOINT_MS=300, ROUND_US=8, PAST_ROUND_US=8, READ_AHEAD=4)
        )
        stack.enter_context(patch("cluster.connection_point.state.replay.SNAPSHOT_SLACK", 4))
        if mutant is not None:
            stack.enter_context(patch.object(*MUTANTS[mutant]))
        if schedule is not None:
            return schedule(seed)
        world = World(seed)
        world.run()
        return world.hit


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=len(AIMS))
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--mutants", nargs="*", choices=MUTANTS, help="print the first seed that catches each one")
    arguments = parser.parse_args()
    hits, failed = Counter(), 0
    for mutant in [None] if arguments.mutants is None else arguments.mutants or MUTANTS:
        for seed in range(arguments.first, arguments.first + arguments.seeds):
            try:
                hits[run(seed, mutant, SCHEDULES.get(mutant))] += 1
            except AssertionError as error:
                print(f"{mutant or 'failed'}: seed {seed}: {str(error)[:300]}", flush=True)
                if mutant:
                    break
                failed += 1
        else:
            failed += mutant is not None
            print(
                f"{mutant}: not caught"
                if mutant
                else f"{len(hits.keys() - {None})} of {len(AIMS)} (step, fault) pairs hit"
            )
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
