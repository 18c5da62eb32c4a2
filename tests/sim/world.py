"""One simulation run: the cluster's state machines, the network, the clients and a seeded scheduler.

Each step picks one possible event at random, by weight: deliver a message, deliver some bytes on a client socket, send
RoundEnded to a state machine, or perform a client action or fault. Messages travel on lanes (FIFO links), each with its
own speed; lanes may be paused. Each step advances the clock slightly, and all state machines get a Tick every 50 ms.

After the last action, all faults are healed: lanes resume, and clients reconnect and consume. The cluster must then
deliver everything and become idle, and must hold no client state once the clients have left.

Messages are encoded and decoded, as between processes. In half of the runs the slices pass them by reference instead,
as within one process (`references.py`).
"""

import dataclasses
import random
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from unittest.mock import patch

import msgpack
import msgspec

from cluster.config import Config, FoldingSettings, OutputSettings
from cluster.connection_point.machine import ConnectionPoint
from cluster.connection_point.queue.outbox import REASONS
from cluster.connection_point.retained import handover as valid_handover
from cluster.connection_point.retained import searches
from cluster.connection_point.state.counters import DROPPED_FOR
from cluster.connection_point.subscribing import receive_permissions
from cluster.matcher import pace, transfer
from cluster.matcher.machine import Matcher
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    ClientBytes,
    ClientClosed,
    ClientConnected,
    Commit,
    Deliver,
    Heartbeat,
    Peer,
    Received,
    Recover,
)
from cluster.wire import columns
from cluster.wire.codec import decode_message, encode_message
from cluster.wire.frames import UNTIL_UNPUBLISHED
from tests.sim import checker, kept, registers
from tests.sim.client import NEVER, Client, Publication, Session, State, Violation, require
from tests.sim.listeners import Listeners, Listening
from tests.sim.output import check_output, check_stored
from tests.sim.permits import Permits
from tests.sim.plan import (
    BROKEN_FILTERS,
    BROKEN_POLICIES,
    FILTERS,
    LOSSY_POLICIES,
    SCENARIOS,
    draw_attributes,
    draw_broken,
    draw_plan,
)
from tests.sim.program import Line
from tests.sim.programs import Programs
from tests.sim.references import CheckedAssembly
from tests.sim.scaling import Scaling
from tests.sim.trace import Trace
from tests.support.cluster.clocks import origins
from tests.support.cluster.contents import unmarked
from tests.support.cluster.invariants import check_retained_store

TICK_MS = 50
VALID_FOR_MS = (100, 1_000, 30_000, UNTIL_UNPUBLISHED)
HEALING_STEPS = 60_000
"""Step limit for detecting livelock. A healthy run needs a few thousand steps, more if crashes are detected only by
timeout.
"""
SLOW_LANE_STEPS = 20_000
"""The steps of `settle` after which no lane is slow any more.

A slow lane can delay heartbeats beyond `role_lost_ms`, so that one recovery follows another for as long as it is slow.
"""

Lane = tuple[Peer, Peer]
Move = Callable[[], None]


@dataclass(eq=False)
class Wire:
    """A simulated client socket, with the bytes in flight to the connection point (`up`) and to the client (`down`).

    `hung_up` means that the client has closed it, and `shut` that the connection point has.
    """

    number: int
    peer: Peer
    client: Client | Line | None
    up: bytearray = field(default_factory=bytearray)
    down: bytearray = field(default_factory=bytearray)
    hung_up: bool = False
    shut: bool = False
    reading: bool = True
    weight: float = 1.0


class World:
    """The simulated cluster, network and clients for one seed.

    `without` holds the numbers of the actions to skip when shrinking a failing run.
    """

    def __init__(self, seed: int, scenario: str = "mixed", without: frozenset[int] = frozenset()) -> None:
        self.seed = seed
        self._without = without
        self.rng = random.Random(seed)
        self._keys = random.Random(f"keys of {seed}")
        self._policies = random.Random(f"policies of {seed}")  # separate, so that other draws are unaffected
        self.plan = dataclasses.replace(draw_plan(self.rng), **SCENARIOS[scenario])
        if self.plan.copies:
            layers = msgspec.structs.replace(self.plan.config.layers, matcher_copies=self.rng.choice((1, 2, 2, 3)))
            # Events run one at a time, so each phase takes longer with up to three times as many matchers.
            former = self.plan.config.transitions
            transitions = msgspec.structs.replace(
                former, wave_bytes=self.rng.choice((200, 1 << 20)), prepare_timeout_ms=5 * former.prepare_timeout_ms
            )
            config = msgspec.structs.replace(self.plan.config, layers=layers, transitions=transitions)
            self.plan = dataclasses.replace(self.plan, config=config)
        if self.plan.output:
            config = msgspec.structs.replace(
                self.plan.config, output=OutputSettings(path="output", all=self.plan.output_all)
            )
            self.plan = dataclasses.replace(self.plan, config=config)
        if self.plan.programs or self.plan.listeners:  # usually allow enough time for clients to move
            moving_ms = random.Random(f"moves of {seed}").choice((300, 30_000, 30_000, 30_000))
            transitions = msgspec.structs.replace(self.plan.config.transitions, move_clients_ms=moving_ms)
            config = msgspec.structs.replace(self.plan.config, transitions=transitions)
            self.plan = dataclasses.replace(self.plan, config=config)
        self.trace = Trace()
        self.now_ms = self.rng.randint(0, 1 << 40)
        self._start_ms = self.now_ms
        self._next_tick_ms = self.now_ms
        self.wires: dict[int, Wire] = {}
        self._next_wire = 1
        self.clients: list[Client] = []
        self.publications: list[Publication] = []
        self._by_bytes: dict[bytes, Publication] = {}
        self.handed: set[tuple[int, int, int]] = set()
        self.longest_ending = 0  # most steps that any `settle` call took
        self._stopped: set[Lane] = set()
        self._speeds: dict[Lane, float] = {}
        self._has_slow_lanes = True
        self.healing = False
        self._afterwards: list[Move] = []
        self._recovered = False  # a recovery has started, after a real or suspected crash
        if self.plan.listeners:
            grace_ms = random.Random(f"grace of {seed}").choice((100, 100, 1000, 2000))  # 100 expires during faults
            config = msgspec.structs.replace(self.plan.config, folding=FoldingSettings(grace_ms=grace_ms))
            self.plan = dataclasses.replace(self.plan, config=config)
        self.plan = dataclasses.replace(self.plan, config=self._configure(self.plan.config))
        self._passes_references = random.Random(f"references of {seed}").random() < 0.5
        self._assemble()
        self.permits = Permits(self) if self.plan.users else None
        layers = self.plan.config.layers
        self.note(
            f"seed {seed}: {layers.connection_points} connection points, {layers.access_points} access points, "
            f"{layers.matchers} matchers in {layers.matcher_copies} copies, {layers.exit_points} exit points, "
            f"{self.plan.clients} clients"
        )
        for _ in range(self.plan.clients):
            self._add_client(f"client-{len(self.clients)}")
        self.programs = Programs(self)
        if self.permits is not None:
            self.permits.tell()
        self.listeners = Listeners(self)

    def _configure(self, config: Config) -> Config:
        return config

    def _assemble(self) -> None:
        self.assembly = CheckedAssembly(
            self.plan.config,
            self._client_output,
            lambda: 1000 * self.now_ms,
            now_ms=lambda: self.now_ms,
            origin_ms=origins(self.rng),
        )
        self.scaling = Scaling(self)

    def note(self, text: str) -> int:
        """Append a line to the trace and return its stamp."""
        return self.trace.note(self.now_ms - self._start_ms, text)

    # The run -----------------------------------------------------------------------------------------------------

    def run(self) -> None:
        """Run the simulation to the end. Raises Violation, or any exception from a state machine."""
        sweep = Matcher._sweep
        # In some runs, slow down the matchers' sweep so that it overlaps with the next view change.
        own = random.Random(f"sweeps of {self.seed}")
        often = own.choice((1.0, 0.05, 0.01))

        def seldom(machine: Matcher, budget_us: int) -> None:
            if self.healing or own.random() < often:
                sweep(machine, min(budget_us, 1))

        with (
            # Moving a run's few subscriptions takes several steps and chunks.
            patch.multiple(transfer, CHUNK_US=2 * transfer.SEND_US),
            patch.multiple(pace, STEP_US=transfer.TAKE_US + 1, URGENT_STEP_US=2 * transfer.TAKE_US, FILLING_STEPS=1),
            patch.object(Matcher, "_sweep", seldom),
            self.listeners.logs.noted(),
            # Small limits split each reply into several chunks, and each chunk across several turns.
            patch.multiple(searches, PAGE_MESSAGES=3, PAGE_LOOKS=10, LOOKS=4),
            patch.multiple(valid_handover, PAGE_MESSAGES=3),
            # Make a permission change take several steps, and let guards expire with notifications in flight.
            patch.multiple(receive_permissions, RENEWED_AT_ONCE=1, RENEWALS_IN_FLIGHT=2, CLOCKS_US=2000 * TICK_MS),
        ):
            self._run()

    def _run(self) -> None:
        self._tick()
        left = self.plan.actions
        waited = 0
        while left:
            if self.rng.random() * (1 + self.plan.act_weight) < self.plan.act_weight:
                if not self.assembly.serving:
                    waited += 1
                    if waited > HEALING_STEPS:
                        raise Violation(f"for {HEALING_STEPS} steps nobody serves clients")
                    self._stopped.clear()  # paused lanes could block recovery forever
                    self._step()
                    continue
                waited = 0
                left -= 1
                if left not in self._without:
                    self._act()
            self._step()
        self._heal()
        self._check_rest()
        for client in self.clients:
            if client.state == "open":
                client.leave()
        self.programs.leave()
        self.listeners.leave()
        # A disconnected client's Unpublish is retried after a delay if a crash lost the request.
        self.settle(
            "the clients have left", lambda: not self.wires and not self._gauge("connection_point", "valid_questions")
        )
        self._check_empty()
        self.assembly.check_sent()

    def _heal(self) -> None:
        self.note("everything is healed")
        self.healing = True
        self._stopped.clear()
        self._speeds.clear()
        if self.permits is not None:
            self.permits.heal()
        for client in self.clients:
            client.eager = True
        for wire in self.wires.values():
            wire.reading = True
        self.settle("all is delivered", self._content)

    def _content(self) -> bool:
        """Reconnect every client and consume its notifications; return whether all clients are idle."""
        content = self.programs.settle() and self.scaling.at_rest and (self.permits is None or self.permits.at_rest)
        # A program that moves after the healing pauses a lane for a short time.
        content = self.listeners.settle() and content and not self._stopped
        # A context change requests valid publications, and retries after a second if a recovery lost the request.
        content = content and not (self.plan.walking and self._gauge("connection_point", "valid_questions"))
        for client in self.clients:
            if client.state == "ended":
                continue
            if client.state == "off":
                self._connect(client)
            client.consume()
            content = content and client.idle
            if client.asked_to_move and client.idle:
                client.say_moved()
        return content

    def settle(self, what: str, reached: Callable[[], bool]) -> None:
        """Step until `reached()` is true and the cluster is idle. Raises Violation after too many steps."""
        rests = 0
        # Every view change takes many steps if there are workers, because of their many slices.
        limit = HEALING_STEPS * (8 if self.plan.workers else 1)
        for step in range(limit):
            if step == SLOW_LANE_STEPS:
                self._has_slow_lanes = False
                self._speeds.clear()
            done = reached()
            if self._step(quiet=done):
                continue
            rests = rests + 1 if done else 0
            if rests == 2:
                self.longest_ending = max(self.longest_ending, step)
                return
            if rests:
                self._tick()  # a Tick alone must cause no new work
        raise Violation(f"after {limit} steps this has not come: {what}")

    def _step(self, *, quiet: bool = False) -> bool:
        """Run one random event; return False if none is possible. With `quiet`, the clock does not advance."""
        if not quiet:
            self.now_ms += self.rng.choice((0, 0, 1, 1, 2, 4))
            if self.now_ms >= self._next_tick_ms:
                self._tick()
        moves: list[Move] = []
        weights: list[float] = []
        for lane in self.assembly.lanes:
            if lane not in self._stopped:
                moves.append(lambda lane=lane: self._deliver(lane))  # type: ignore[misc]
                weights.append(self._speed(lane))
        for place in range(len(self.scaling.starting)):
            moves.append(lambda place=place: self.scaling.started(place))  # type: ignore[misc]
            weights.append(0.2)
        for place in range(len(self.scaling.news)):
            moves.append(lambda place=place: self.scaling.told(place))  # type: ignore[misc]
            weights.append(0.1)
        for peer in self.assembly.unsynced():
            disk = peer, peer  # a disk is modelled as a lane: it has a speed and can be paused
            if disk not in self._stopped:
                moves.append(lambda peer=peer: self._sync(peer))  # type: ignore[misc]
                weights.append(self._speed(disk))
        for peer in sorted(self.assembly.touched):
            moves.append(lambda peer=peer: self._drain(peer))  # type: ignore[misc]
            weights.append(0.3)
        for wire in self.wires.values():
            if wire.up or wire.hung_up:
                moves.append(lambda wire=wire: self._carry_up(wire))  # type: ignore[misc]
                weights.append(wire.weight)
            if (wire.down or wire.shut) and wire.reading:
                moves.append(lambda wire=wire: self._carry_down(wire))  # type: ignore[misc]
                weights.append(wire.weight)
        if moves:
            self.rng.choices(moves, weights)[0]()
        elif not self._afterwards:  # a tick can schedule a move too, such as the restart of a crashed coordinator
            return False
        self._run_afterwards()
        return True

    def _run_afterwards(self) -> None:
        afterwards, self._afterwards = self._afterwards, []
        for move in afterwards:
            move()

    def after_this(self, move: Move) -> None:
        """Schedule `move` to run after the current step."""
        self._afterwards.append(move)

    def _speed(self, lane: Lane) -> float:
        speed = self._speeds.get(lane)
        if speed is None:
            slow = self._has_slow_lanes and self.rng.random() < 0.25 * self.plan.trouble
            speed = self._speeds[lane] = self.rng.choice((0.02, 0.1)) if slow else self.rng.choice((0.5, 1.0, 2.0))
        return speed

    # Machines and lanes ------------------------------------------------------------------------------------------

    def _is_direct(self, lane: Lane) -> bool:
        """Return whether messages on this lane are passed by reference."""
        return self._passes_references and COORDINATOR_PEER not in lane

    def _deliver(self, lane: Lane) -> None:
        sender, receiver = lane
        message = self.assembly.take(sender, receiver)
        body = encode_message(message)
        again = message if self._is_direct(lane) else decode_message(body)
        require(again == message, f"{message} changes in its encoding")
        shown = "" if isinstance(message, Heartbeat) else f" {zlib.crc32(body):08x}"
        self.note(f"{sender} -> {receiver}  {type(message).__name__}{shown}")
        if isinstance(again, Deliver):
            self._remember(receiver.slot, again)
        if isinstance(again, Commit) and receiver.layer == CONNECTION_POINT:
            self._commit(receiver, Received(sender, again))
        else:
            if isinstance(again, Recover):
                self._recovered = True
                self._rebind(receiver)
            self.assembly.feed(receiver, Received(sender, again))
        self.assembly.see_flushed(sender)

    def _commit(self, peer: Peer, event: Received) -> None:
        """Deliver a Commit to a connection point, and mark the sessions whose access point changes."""
        machine = self.connection_point(peer.slot)
        before = {number: session.access_point for number, session in machine.parts.table.sessions.items()}
        self.assembly.feed(peer, event)
        changed = {
            number for number, session in machine.parts.table.sessions.items() if session.access_point != before[number]
        }
        for client in self.clients:
            session = client.session
            if session is not None and session.connection_point == peer.slot and session.number in changed:
                session.rebound = True

    def _rebind(self, peer: Peer) -> None:
        """Mark a connection point's sessions as reordered: recovery resends subscription changes first."""
        for client in self.clients:
            session = client.session
            if session is not None and session.connection_point == peer.slot and peer.layer == CONNECTION_POINT:
                session.rebound = True

    def role_stopped(self, peer: Peer) -> None:
        """Clean up the paused lanes and client sockets of a role that has stopped."""
        if peer.layer == CONNECTION_POINT:
            self.listeners.logs.died_us[peer.slot] = 1000 * self.now_ms
        self._stopped = {lane for lane in self._stopped if peer not in lane}
        for wire in self.wires.values():
            if wire.peer == peer:
                wire.shut = True
                wire.up.clear()

    def _remember(self, slot: int, deliver: Deliver) -> None:
        ends = columns.starts(columns.u32(deliver.lengths)).tolist()
        packed = [deliver.payload[begin:end] for begin, end in pairwise(ends)]
        publication = iter(columns.u32(deliver.publication).tolist())
        for session, count in zip(
            columns.u32(deliver.sessions).tolist(), columns.u32(deliver.notifications).tolist(), strict=True
        ):
            for _ in range(count):
                self._hand(slot, session, unmarked(packed[next(publication)]))

    def _hand(self, slot: int, session: int, packed: bytes) -> None:
        self.handed.add((slot, session, self._by_bytes[packed].number))

    def _drain(self, peer: Peer) -> None:
        self.note(f"{peer} drained")
        self.assembly.drain(peer)

    def _sync(self, peer: Peer) -> None:
        if peer.layer == EXIT_POINT:
            self.note(f"{peer} has its rows on disk")
            self.assembly.sync(peer)
            return
        count = self.rng.randint(1, self.assembly.session_disks[peer].waiting)
        self.note(f"{peer} has {count} portions on disk")
        self.assembly.sync(peer, count)

    def _tick(self) -> None:
        self._next_tick_ms = self.now_ms + TICK_MS
        self.note("tick")
        for peer in (COORDINATOR_PEER, *self.assembly.roles):
            before = peer in self.assembly.touched
            self.assembly.tick(peer)
            if not before and peer == COORDINATOR_PEER:
                self.assembly.touched.discard(peer)
        self.programs.tick()
        self.listeners.tick()
        if self.permits is not None:
            self.permits.look()
        self._check_bounds()

    # Wires -------------------------------------------------------------------------------------------------------

    def _client_output(self, peer: Peer, connection: int, data: bytes | None) -> None:
        wire = self.wires.get(connection)
        if wire is None:
            return
        assert wire.peer == peer, f"{peer} writes to a connection of {wire.peer}"
        if data is None:
            wire.shut = True
            wire.up.clear()
        else:
            assert not wire.shut, f"{peer} writes to a connection that it has closed"
            if self.permits is not None:
                self.permits.check_written(peer, wire, data)
            wire.down += data

    def _connect(self, client: Client) -> None:
        serving = [peer for peer in self.assembly.connection_points() if peer in self.assembly.serving]
        if not serving:
            return
        peer = self.rng.choice(serving)
        wire = self.open_wire(client, peer)
        client.connect(peer.slot, lambda data: self.write(wire, data))

    def open_wire(self, client: Client | Line, peer: Peer) -> Wire:
        """Connect a client to a connection point."""
        wire = Wire(self._next_wire, peer, client)
        self._next_wire += 1
        if self.rng.random() < 0.2 * self.plan.trouble:
            wire.weight = 0.05
        self.wires[wire.number] = wire
        self.note(f"{client.name} connects to {peer}")
        self.assembly.feed(peer, ClientConnected(wire.number, "", client.client_id if self.permits is not None else ""))
        return wire

    def write(self, wire: Wire, data: bytes) -> None:
        """Send bytes from the client, unless the connection point has closed the socket."""
        if not wire.shut:
            wire.up += data

    def hang_up(self, wire: Wire) -> None:
        """Close the client's end of the socket. A random prefix of the bytes in flight still arrives."""
        assert wire.client is not None, "hung up already"
        kept = self.rng.randint(0, len(wire.up))
        self.note(f"{wire.client.name} is cut off, {len(wire.up) - kept} bytes are lost")
        del wire.up[kept:]
        wire.down.clear()
        wire.hung_up = True
        client, wire.client = wire.client, None
        client.lost()

    def wire_of(self, client: Client | Line) -> Wire | None:
        """Return the client's socket, or None if it is disconnected."""
        return next((wire for wire in self.wires.values() if wire.client is client), None)

    def _carry_up(self, wire: Wire) -> None:
        if wire.up and not wire.shut:
            count = len(wire.up) if self.rng.random() < 0.7 else self.rng.randint(1, len(wire.up))
            data = bytes(wire.up[:count])
            del wire.up[:count]
            self.note(f"{wire.peer} reads {count} bytes of wire {wire.number}")
            self.assembly.feed(wire.peer, ClientBytes(wire.number, data, self.now_ms * 1000))
            return
        self.note(f"{wire.peer} sees the end of wire {wire.number}")
        self.assembly.feed(wire.peer, ClientClosed(wire.number))
        del self.wires[wire.number]

    def _carry_down(self, wire: Wire) -> None:
        if wire.down:
            count = len(wire.down) if self.rng.random() < 0.7 else self.rng.randint(1, len(wire.down))
            data = bytes(wire.down[:count])
            del wire.down[:count]
            if wire.client is not None:
                self.note(f"{wire.client.name} reads {count} bytes")
                wire.client.receive(data)
            return
        wire.hung_up, wire.shut = True, False
        wire.up.clear()
        client, wire.client = wire.client, None
        if isinstance(client, Line | Listening):
            client.lost()
        elif client is not None:
            self._parted(client)

    def _parted(self, client: Client) -> None:
        """Handle a close by the connection point. A client whose session was taken over does not reconnect."""
        taken = client.byes[-1:] == ["taken_over"]
        client.byes.clear()
        rivals = [other for other in self.clients if other is not client and other.client_id == client.client_id]
        require(not taken or len(rivals) > 0, f"{client.name} was taken over, and there never was another of its name")
        if taken and any(other.state != "ended" for other in rivals):
            client.state = "ended"
            self.note(f"{client.name} has ended for good")
        client.lost()

    # Clients -----------------------------------------------------------------------------------------------------

    def _add_client(self, client_id: str) -> Client:
        name = f"{client_id}.{sum(one.client_id == client_id for one in self.clients)}"
        instance = self.rng.getrandbits(64)
        window = self.rng.choice(self.plan.receive_windows)
        client = Client(name, client_id, instance, window, self.plan.config, self.rng, self.note)
        client.eager = self.rng.random() < 0.6
        client.resolve = self.resolve  # type: ignore[method-assign]
        client.clock = lambda: self.now_ms  # type: ignore[method-assign]
        client.acknowledged_hook = self.acknowledged  # type: ignore[method-assign]
        client.doubles_may_come = lambda: self._recovered or self.scaling.deaths > 0  # type: ignore[method-assign]
        client.permits = self.permits_of(client_id)
        client.has_default_stall = self.permits is not None and self.permits.has_default_stall(client_id)
        self.clients.append(client)
        return client

    def permits_of(self, client_id: str) -> list[State]:
        """Return the history of the client's receive permissions, which is empty in a run without users."""
        return [] if self.permits is None else self.permits.add(client_id)

    def resolve(self, publisher: str, packed: bytes) -> Publication:
        """Return the delivered publication with these bytes, checking that it is well-formed and from `publisher`."""
        publication = self.published(packed)
        require(publication.attributes is not None, f"#{publication.number} is malformed and was delivered")
        require(publication.publisher.client_id == publisher, f"#{publication.number} came as {publisher}'s")
        return publication

    def published(self, packed: bytes) -> Publication:
        """Return the publication with these bytes, whoever has sent it."""
        publication = self._by_bytes.get(unmarked(packed))
        require(publication is not None, f"a notification of what nobody has published: {packed!r}")
        assert publication is not None, "for the type checker"
        return publication

    def acknowledged(self, publication: Publication) -> None:
        """Check the invariants that must hold when a publication is acknowledged."""
        if self.plan.output:
            check_stored(self.assembly.matched_disk, publication)
        present = self._present_sessions()
        checker.check_acknowledged(publication, present, self.handed)
        for session in present:
            if checker.required_numbers(session, publication, publication.acknowledged):
                require(
                    (publication.publisher.instance, publication.sequence) not in self._beyond_the_queue(session),
                    f"#{publication.number} is acknowledged, {session.name()}'s queue has no place for it",
                )

    def _beyond_the_queue(self, session: Session) -> set[tuple[int, int]]:
        """Return (instance, sequence number) of each notification that is waiting for space in the session's queue."""
        outbox = self.connection_point(session.connection_point).parts.table.sessions[session.number].outbox
        return {
            (entry.chunk.runs[run][1], sequence)
            for entry in outbox._beyond
            if not outbox.admits(entry.position)
            for run, sequence in zip(
                columns.u32(entry.chunk.run).tolist(), columns.u64(entry.chunk.sequence).tolist(), strict=True
            )
        }

    def _present_sessions(self) -> list[Session]:
        """Return the sessions that both the client and its connection point consider open."""
        present = []
        for client in self.clients:
            session = client.session
            if session is None or Peer(CONNECTION_POINT, session.connection_point) not in self.assembly.roles:
                continue
            if session.number in self.connection_point(session.connection_point).parts.table.sessions:
                present.append(session)
        return present

    def connection_point(self, slot: int) -> ConnectionPoint:
        """Return the state machine of the connection point in `slot`."""
        machine = self.assembly.roles[Peer(CONNECTION_POINT, slot)].machine
        assert isinstance(machine, ConnectionPoint), "not a connection point"
        return machine

    # Actions -----------------------------------------------------------------------------------------------------

    def _act(self) -> None:
        rng, trouble = self.rng, self.plan.trouble
        if rng.random() < 0.15 * self.plan.scaling:
            self._reshape()
            return
        if rng.random() < 0.02 * self.plan.deaths * trouble:
            self.scaling.crash_member()
            return
        if self.permits is not None and rng.random() < 0.05 * self.plan.users:
            self.permits.change()
            return
        if self.listeners.present and rng.random() < 0.1:
            self.listeners.act()
            return
        if self.programs.present and rng.random() < 0.6:
            self.programs.act()
            return
        client = rng.choice(self.clients)
        if client.state == "ended":
            return
        if client.state == "off":
            self._connect(client)
            return
        if client.state == "open":
            actions: list[tuple[float, Callable[[Client], None]]] = [
                (6, self._publish),
                (2, self._subscribe),
                (1.5, self._update),
                (1, self._unsubscribe),
                (2, self._consume),
                (0.5 * trouble, self._change_pace),
                (0.4 * trouble, lambda client: client.leave()),
            ]
            if self.plan.validity:
                actions += [(2 * self.plan.validity, self._unpublish)]
            if client.asked_to_move:
                actions += [(3, lambda client: client.leave()), (3, lambda client: client.say_moved())]
        else:
            actions = []
        actions += [
            (1.2 * trouble, self._cut),
            (0.4 * trouble, self._usurp),
            (1.5 * trouble, self._swizzle),
            (1, lambda client: None),
        ]
        rng.choices([action for _, action in actions], [weight for weight, _ in actions])[0](client)

    def _reshape(self) -> None:
        """Request or abort scaling, or crash the coordinator or a newly started process."""
        trouble = self.plan.trouble
        actions = [
            (4, self.scaling.scale),
            (0.5 * trouble, self.scaling.abort),
            (self.plan.crashes * trouble, self.scaling.crash_coordinator),
            (0.7 * trouble, self.scaling.crash_newcomer),
        ]
        self.rng.choices([action for _, action in actions], [weight for weight, _ in actions])[0]()
        self._run_afterwards()

    def _publish(self, client: Client) -> None:
        made = []
        # An unanswered Unpublish for any instance can still take effect, even on a later instance's publication.
        namesakes = [one for one in self.clients if one.client_id == client.client_id]
        withdrawals = dict(pending for one in namesakes for pending in one.unanswered_for_any_instance.values())
        for offset in range(self.rng.choice((1, 1, 2, 5, 12))):
            number = len(self.publications) + 1
            attributes = None if self.rng.random() < 0.04 else draw_attributes(self.rng, number)
            packed = draw_broken(self.rng, number) if attributes is None else msgpack.packb(attributes)
            sequence = len(client.publications) + offset + 1
            publication = Publication(number, client, sequence, packed, attributes)
            publication.withdrawal = withdrawals.get(sequence, NEVER)
            if self.plan.validity and self.rng.random() < 0.6 * self.plan.validity:
                publication.valid_for_ms = self.rng.choice(VALID_FOR_MS)
                if self.plan.keys and self._keys.random() < self.plan.keys:
                    publication.key = self._keys.choice(registers.KEYS)
            self.enter(publication)
            made.append(publication)
        client.publish(made)

    def enter(self, publication: Publication) -> None:
        """Register a new publication and index it by its bytes."""
        self.publications.append(publication)
        packed = publication.packed if self.permits is None else self.permits.publish(publication)
        self._by_bytes.setdefault(packed, publication)

    def _subscribe(self, client: Client) -> None:
        if self.rng.random() < 0.1:
            if self.rng.random() < 0.3:
                client.subscribe("a > 3", self._policies.choice(BROKEN_POLICIES), broken=True)
            else:
                client.subscribe(self.rng.choice(BROKEN_FILTERS), "block", broken=True)
        else:
            policy = self.rng.choice(("block", "lossy"))
            if policy == "lossy":
                policy = self._policies.choice(LOSSY_POLICIES)
            elif self._policies.random() < 0.25:
                policy = "disconnect"
            valid = self.plan.validity > 0 and self.rng.random() < 0.6
            client.subscribe(self.rng.choice(FILTERS), policy, broken=False, valid=valid)

    def _unpublish(self, client: Client) -> None:
        if self.plan.keys and self._keys.random() < 0.3:
            client.unpublish_key(self._keys.choice(registers.KEYS))
            return
        valid = [one for one in client.publications[: client.acknowledged] if one.valid_for_ms]
        if valid:
            sequence = self.rng.choice(valid).sequence
            if self.rng.random() < 0.5:
                client.unpublish(client.instance, sequence, [client.publications[sequence - 1]])
                return
            namesakes = [one for one in self.clients if one.client_id == client.client_id]
            alike = [one.publications[sequence - 1] for one in namesakes if len(one.publications) >= sequence]
            client.unpublish(None, sequence, [one for one in alike if one.valid_for_ms])

    def _update(self, client: Client) -> None:
        if client.desired:
            number = self.rng.choice(sorted(client.desired))
            broken = self.rng.random() < 0.15
            client.update(number, self.rng.choice(BROKEN_FILTERS if broken else FILTERS), broken=broken)

    def _unsubscribe(self, client: Client) -> None:
        if client.desired and self.rng.random() < 0.9:
            client.unsubscribe(self.rng.choice(sorted(client.desired)))
        else:
            client.unsubscribe(1 << 19)  # an unknown subscription must also get Done

    def _consume(self, client: Client) -> None:
        client.consume(self.rng.choice((1, 3, None)))

    def _change_pace(self, client: Client) -> None:
        wire = self.wire_of(client)
        if wire is not None and self.rng.random() < 0.4:
            wire.reading = not wire.reading
        else:
            client.eager = not client.eager

    def _cut(self, client: Client) -> None:
        wire = self.wire_of(client)
        if wire is not None:
            self.hang_up(wire)

    def _usurp(self, client: Client) -> None:
        """Connect a new client with the same client id, to take over the session."""
        if sum(one.state != "ended" for one in self.clients) > 10:
            return
        self._connect(self._add_client(client.client_id))

    def _swizzle(self, client: Client) -> None:
        """Pause a random lane, or resume a paused one."""
        if self._stopped and self.rng.random() < 0.6:
            self.release(*self.rng.choice(sorted(self._stopped)))
        elif self._speeds:
            self.stop(*self.rng.choice(sorted(self._speeds)))

    def stop(self, sender: Peer, receiver: Peer) -> None:
        """Pause delivery on a lane until `release` is called."""
        self._stopped.add((sender, receiver))
        self.note(f"stopped {sender} -> {receiver}")

    def release(self, sender: Peer, receiver: Peer) -> None:
        """Resume delivery on a paused lane."""
        self._stopped.discard((sender, receiver))
        self.note(f"released {sender} -> {receiver}")

    # Invariants

    def _check_bounds(self) -> None:
        """Check queue and window limits. A queue may exceed its limit by the unacknowledged publications."""
        flow = self.plan.config.flow
        unacknowledged = sum(client.unacknowledged for client in self.clients) + self.programs.unacknowledged
        for peer in self.assembly.connection_points():
            for session in self.connection_point(peer.slot).parts.table.sessions.values():
                outbox = session.outbox
                if session.rule_subscriptions:
                    continue  # rules may emit any number of results at once
                require(
                    outbox.queued <= outbox.message_limit + unacknowledged,
                    f"{session.client_id} at {peer}: {outbox.queued} queued, {unacknowledged} unacknowledged",
                )
                flying = outbox.flight.sent - outbox.flight.consumed
                require(flying <= flow.receive_window, f"{session.client_id} at {peer}: {flying} in flight")
                require(
                    session.publications.flight_bytes
                    <= max(flow.publish_window_bytes, self.plan.config.client_limits.frame_bytes),
                    f"{session.client_id} at {peer}: {session.publications.flight_bytes} bytes unacknowledged",
                )

    def _check_rest(self) -> None:
        """Once everything is delivered, check each client's notifications and that the counters are consistent."""
        if self.plan.keys:
            # A disconnected client's key claims still complete, after a retry if a request was lost.
            self.settle("all claims are complete", lambda: not self._gauge("connection_point", "valid_questions"))
        now = self.note("everything is at rest")
        written = registers.writes(self.publications, self.clients)
        for client in self.clients:
            for session in client.sessions:
                checker.check_session(session, self.publications, now)
                if not (self.plan.scaling or self._recovered or self.plan.users or self.plan.validity):
                    checker.check_no_gap(session, self.publications)
                dated = not self._gauge("connection_point", "valid_handed_over")
                checker.check_served(session, self.publications, dated=dated, found=written)
                registers.check_served(session, self.publications, self.clients)
            if client.state != "ended":
                require(client.acknowledged == len(client.publications), f"{client.name}: not all is acknowledged")
        for session in self._present_sessions():
            outbox = self.connection_point(session.connection_point).parts.table.sessions[session.number].outbox
            arrived = session.client._arrived
            sent = outbox.flight.sent
            require(sent == arrived, f"{session.name()}: {sent} are counted as sent, {arrived} have arrived")
        self.programs.check_rest(now)
        self.listeners.check_rest()
        live = [client for client in self.clients if client.state != "ended"]
        names = [client.client_id for client in live]
        require(len(set(names)) == len(names), f"several clients are connected under one name: {sorted(names)}")
        sessions = self._gauge("connection_point", "sessions")
        expected = len(live) + len(self.programs.present) + len(self.listeners.present)
        require(sessions == expected, f"{sessions} sessions for {expected} clients")
        wanted = sum(len(client.desired) for client in live) + self.programs.subscriptions
        wanted += self.listeners.subscriptions
        held = self._gauge("connection_point", "subscriptions")
        require(held == wanted, f"the connection points hold {held} subscriptions, the clients {wanted}")
        self.scaling.check_copies(wanted)
        self._check_books()
        if self.plan.output:
            everything = self.plan.output_all
            check_output(self.assembly.matched_disk, self.clients, self.publications, now, everything=everything)
        self.scaling.check_rest()
        registers.check_rest(self)
        kept.check_present(self)

    def _gauge(self, layer: str, name: str) -> int:
        return self.scaling.stopped.get((layer, name), 0) + sum(
            role.machine.gauges()[name] for peer, role in self.assembly.roles.items() if peer.layer == layer
        )

    def _check_books(self) -> None:
        gauge = self._gauge
        accepted = gauge("connection_point", "accepted")
        routed = gauge("access_point", "publications")
        undisturbed = not self._recovered  # a recovery retransmits publications
        released, doubles = gauge("exit_point", "released"), gauge("exit_point", "duplicates")
        parts = [gauge("exit_point", name) for name in ("matched", "unmatched", "rejected")]
        require(sum(parts) == released, f"{released} released, but matched, unmatched, rejected: {parts}")
        outcomes = [gauge("connection_point", f"outcome_{name}") for name in ("matched", "unmatched", "rejected")]
        repeated, abandoned = gauge("connection_point", "outcome_repeated"), gauge("connection_point", "abandoned")
        # A connection point may stop with publications in flight if their publishers have disconnected.
        unknown = self.scaling.stopped.get(("connection_point", "in_flight"), 0)
        entered = sum(outcomes) + repeated + abandoned + unknown
        require(entered == accepted, f"{accepted} accepted, of {entered} it is known at rest what became of them")
        if undisturbed:
            require(abandoned == 0, f"{abandoned} abandoned, and no slice has died")
            known = f"connection points know of {outcomes}, {repeated} doubles"
            require(unknown > 0 or outcomes == parts, f"matched, unmatched, rejected: {parts}; {known}")
            require(unknown > 0 or repeated == doubles, f"{doubles} doubles; {known}")
            require(accepted == routed, f"{accepted} accepted, {routed} routed")
            for slots in () if self.plan.scaling else self.assembly.coordinator.observed().partitions:
                seen = sum(self.assembly.roles[Peer(MATCHER, slot)].machine.gauges()["publications"] for slot in slots)
                require(seen == routed, f"the matchers {slots} have seen {seen} of {routed}")
            require(accepted == released + doubles, f"{accepted} accepted, {released} released, {doubles} doubles")
        certain = sum(one.acknowledged != NEVER for one in self.publications)
        sent = sum(one.sent != NEVER for one in self.publications)
        require(certain <= released, f"{released} released, {certain} acknowledged")
        require(released <= sent or not undisturbed, f"{sent} sent, {released} released")
        broken = sum(one.rejected for one in self.publications)
        maybe = sum(one.attributes is None and one.sent != NEVER for one in self.publications)
        require(broken <= parts[2], f"{parts[2]} rejected, told were {broken}")
        require(parts[2] <= maybe or not undisturbed, f"{parts[2]} rejected, sent {maybe}")
        seen = sum(len(session.received) for client in self.clients for session in client.sessions)
        sessions = [session for client in self.clients for session in client.sessions]
        told = sum(session.dropped for session in sessions)
        for reason in REASONS:
            own = sum(session.dropped_for.get(reason, 0) for session in sessions)
            counted = gauge("connection_point", DROPPED_FOR[reason])
            require(own <= counted, f"{own} told as dropped by {reason}, {counted} counted")
            if all(session.ended == NEVER for session in sessions):
                require(own == counted, f"{own} told as dropped by {reason}, {counted} counted, nobody has left")
        written, dropped = gauge("connection_point", "notifications"), gauge("connection_point", "dropped")
        handed = gauge("exit_point", "notifications")
        require(seen <= written and told <= dropped, f"{seen} seen of {written}, {told} told of {dropped} dropped")
        by_reason = sum(gauge("connection_point", name) for name in DROPPED_FOR.values())
        require(by_reason == dropped, f"{by_reason} dropped by all reasons, {dropped} dropped")
        if (
            not self.programs.present and not self.listeners.present
        ):  # redeliveries and valid publications would add to the count
            require(written + dropped <= handed, f"{written} written and {dropped} dropped of {handed}")

    def _check_empty(self) -> None:
        """Check that no client state remains after all clients have left."""
        self.note("the clients have left")
        for layer, names in (
            ("connection_point", ("sessions", "connections", "queued", "unacknowledged_bytes", "held_runs")),
            ("connection_point", ("subscriptions", "folds", "fold_rows", "fold_bytes")),
            ("matcher", ("subscriptions",)),
            ("exit_point", ("unacknowledged_runs", "incomplete_shares")),
        ):
            for name in names:
                left = self._gauge(layer, name)
                require(left == 0, f"{left} {name} are left at the {layer}s")
        for peer in self.assembly.connection_points():
            machine = self.connection_point(peer.slot)
            require(
                not machine.parts.changes.in_flight,
                f"{len(machine.parts.changes.in_flight)} changes are left at {peer}",
            )
            unsent = machine.parts.forwarder.publications or machine.parts.forwarder.changes
            require(not machine.parts.table.touched and not unsent, f"work is left at {peer}")
            require(
                machine.parts.publication_intake.credit.publishers == 0,
                f"{machine.parts.publication_intake.credit.publishers} publishers are left at {peer}",
            )
            saved = self.assembly.session_disks[peer].read().sessions
            require(not any(one.rule_states for one in saved), f"rows are left on the disk of {peer}")
            check_retained_store(machine.parts.retained.store)
            followed = machine.parts.retained.store.superseded
            require(not followed, f"{peer} remembers what was followed by later ones: {followed}")
            asked = machine.gauges()["valid_questions"]
            require(not asked and not machine.parts.retained.searches._asking, f"{asked} questions are left at {peer}")
        kept.check_gone(self)
        sessions = self.assembly.coordinator.status()["sessions"]
        require(sessions == 0, f"{sessions} sessions are left at the coordinator")
