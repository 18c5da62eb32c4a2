"""Simulated clients that subscribe to rules (`cluster/rules/`), and the checks on their results.

A fold's input and output are checked separately, so that the interleaving of publishers does not matter:

    input     each publication arrives once and in publisher order, and none is missing that was published after the
              subscription took effect
    output    the results are correct for that input, and the client receives them without gaps; after a lost
              connection they begin with "restarted", except in a durable session

`rule_logs.py` has the reference implementations of the rules.
"""

import random
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from cluster.client.core.inbox import Inbox
from cluster.client.core.notification import Notification
from cluster.client.core.protocol import ClientProtocol, Durable, Ended, Moving, Opened, Outcome, Restored
from cluster.client.core.requests import Request
from cluster.connection_point.journal import SaveWatermarks
from cluster.connection_point.rules.wait_allowance import ALLOWANCE_MS_MAX
from cluster.messages import CONNECTION_POINT, Peer
from cluster.wire.codec import FrameReader
from tests.sim.client import NEVER, require
from tests.sim.program import FORMER_MS
from tests.sim.rule_logs import COUNTING, RULES, RuleLogs
from tests.support.clients.inboxes import consume
from tests.support.cluster.contents import unsynced_writes

if TYPE_CHECKING:
    from tests.sim.world import World

WINDOW = 16
BURSTS = 25
"""Number of extra bursts of publications per run, sent when a rule's state is about to move."""
QUIET_MS = 1000
"""All results are due once there has been no input for the grace period plus this time."""


@dataclass(eq=False)
class Listening:
    """One connection of a `Listener`; forwards socket events to it."""

    program: Listener
    connection_point: int
    reader: FrameReader = field(default_factory=lambda: FrameReader(1 << 26))

    @property
    def name(self) -> str:
        """The connection's name in traces."""
        return f"{self.program.name} at {self.connection_point}"

    def receive(self, data: bytes) -> None:
        """Forward received bytes to the listener."""
        self.program.receive(self, data)

    def lost(self) -> None:
        """Notify the listener that the connection has closed."""
        self.program.lost(self)


class Listener:
    """A client, built on the SDK's protocol state machine, with one subscription per rule, numbered in order.

    numbers: The number of each subscription's last result.
    got: The results received since the rule last restarted.
    since: For each subscription, the stamp from which its state includes every publication; unset until `ready`.
    told_to_go: The slot to which its durable session was redirected.
    ready: The stamp at which all its subscriptions took effect on this connection, or NEVER.
    """

    def __init__(self, listeners: Listeners, client_id: str, *, durable: bool) -> None:
        self._listeners = listeners
        self.name = self.client_id = client_id
        self.durable = Durable(max_deliver=1000) if durable else None
        self.protocol = ClientProtocol(client_id, listeners.rng.getrandbits(64), WINDOW, durable=self.durable)
        self.told_to_go: int | None = None
        self.got: dict[int, list[tuple[str, int]]] = {}
        self.since: dict[int, int] = {}
        self.line: Listening | None = None
        self.former: Listening | None = None
        self.former_until_ms = 0
        self.ready = NEVER
        most = listeners.world.plan.config.client_limits.subscriptions
        self.rules = listeners.rng.sample(sorted(RULES), min(most, len(RULES)))
        self.numbers: dict[int, int] = {}
        self._inboxes: dict[int, Inbox] = {}
        self._unanswered = 0
        self._connections = 0

    def connect(self, line: Listening) -> None:
        """Start the protocol on a newly opened connection."""
        self.line = line
        self.protocol.connection_made()
        self.write()

    def write(self) -> None:
        """Send the protocol's pending frames on the current and the former connection."""
        former = self.protocol.former.take_output() if self.protocol.former is not None else []
        for line, frames in ((self.line, self.protocol.take_output()), (self.former, former)):
            if line is not None:
                for frame in frames:
                    self._listeners.write(line, frame)

    def receive(self, line: Listening, data: bytes) -> None:
        """Handle bytes received on the current or the former connection."""
        if line is self.former:
            assert self.protocol.former is not None, "a former connection without its session"
            self.protocol.former.receive(data)
        else:
            for outcome in self.protocol.receive(data):
                self._perform(line, outcome)
        self._look()
        self._see_ready()
        self.write()

    def _perform(self, line: Listening, outcome: Outcome) -> None:
        match outcome:
            case Opened():
                self._connections += 1
                for rule in self.rules if self._connections == 1 else ():
                    valid = rule == COUNTING and self._listeners.world.plan.validity > 0
                    # With `block`, a paused disk fills the queue, and that backpressure would mask other bugs.
                    policy = "drop_oldest" if self._listeners.world.plan.homes_die else "block"
                    request = self.protocol.requests.open(rule, policy, valid=valid)
                    inbox = self._inboxes[request.number] = Inbox()
                    self.protocol.delivery.open(request.number, inbox)
                    self._unanswered += 1
            case Moving():
                if self.former is None and self.protocol.state == "open":
                    self.former, self.line, self.ready = line, None, NEVER
                    self.former_until_ms = self._listeners.world.now_ms + FORMER_MS
                    self.protocol.part()
                    self._listeners.world.after_this(lambda: self._listeners.connect(self, but=line.connection_point))
            case Restored():
                if self.protocol.former is not None:
                    self.protocol.former.confirm()
            case Ended(code, reason, reconnect, address):
                self.told_to_go = int(address.rpartition(":")[2]) if address else None
                require(reconnect, f"{self.name}: Bye {code}: {reason}")
            case Request():
                require(outcome.error is None, f"{self.name}: {outcome.number}: {outcome.error}")
                self._unanswered -= outcome.kind == "open"
            case _:
                pass

    def _see_ready(self) -> None:
        protocol = self.protocol
        settled = protocol.state == "open" and not self._unanswered and not protocol.requests.restoring
        if self.ready == NEVER and settled and self.line is not None and protocol.former is None:
            self.ready = self._listeners.world.note(f"{self.name} has all its subscriptions")
        if self.ready != NEVER:
            self.since = dict.fromkeys(self._inboxes, self.ready) | self.since

    def lost(self, line: Listening) -> None:
        """Handle the loss of the current or the former connection."""
        if line is self.former:
            self.former = None
            self.protocol.settle()
        elif line is self.line:
            self.line, self.ready = None, NEVER
            self.protocol.connection_lost()
        self._look()
        self._see_ready()
        self.write()

    def _look(self) -> None:
        """Drain the inboxes and record the results."""
        for number, inbox in self._inboxes.items():
            while inbox.queue:
                self._note(number, consume(self.protocol.delivery, inbox))

    def _note(self, number: int, one: Notification) -> None:
        self._listeners.world.note(
            f"{self.name} is told {one.number} by {number}: {one.what} {one.publisher} {one.sequence}"
        )
        if one.what == "restarted":
            require(one.number == 1, f"{self.name}: {number} is restarted at {one.number}")
            require(self.durable is None, f"{self.name}: {number} is restarted in a durable session")
            self.got[number] = []
            self.since.pop(number, None)
        else:
            self.got.setdefault(number, []).append((one.what, one.sequence))
            expected = self.numbers.get(number, 0) + 1
            require(one.number == expected, f"{self.name}: {number} tells {one.number}, {expected} is due")
        self.numbers[number] = one.number

    @property
    def idle(self) -> bool:
        """Whether the listener has no pending work."""
        self.protocol.report_consumed()
        self.write()
        return self.ready != NEVER and self.protocol.delivery.at_rest


class Listeners:
    """Manages a run's listeners and the logs of all its folds."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = random.Random(f"listeners of {world.seed}")
        self.present = [
            Listener(self, f"listener-{number}", durable=number < world.plan.durable_listeners)
            for number in range(world.plan.listeners)
        ]
        self.logs = RuleLogs()
        self._bursts = BURSTS if self.present else 0

    @property
    def subscriptions(self) -> int:
        """The total number of the listeners' subscriptions."""
        return sum(len(one.rules) for one in self.present)

    def write(self, line: Listening, data: bytes) -> None:
        """Send bytes on a listener's connection, if it is still open."""
        wire = self.world.wire_of(line)  # type: ignore[arg-type]
        if wire is not None:
            self.world.write(wire, data)

    def act(self) -> None:
        """Pick a random listener; connect it if it is disconnected, or else possibly drop its connection."""
        one = self.rng.choice(self.present)
        if one.line is None:
            self.connect(one)
        elif self.rng.random() < 0.3 * self.world.plan.trouble:
            self._cut(self.rng.choice([line for line in (one.line, one.former) if line is not None]))

    def tick(self) -> None:
        """Force two rare cases: publishing while rule state moves, and a crash with rule state not yet on disk."""
        world = self.world
        for one in self.present:
            if not one.since and self._bursts:
                self.connect(one)  # connect early, so that its rules see most of the run
        for peer in world.assembly.connection_points() if self._bursts else ():
            sessions = world.connection_point(peer.slot).parts.table.sessions.values()
            is_awaited = any(
                subscription.awaits_state
                for session in sessions
                for subscription in session.rule_subscriptions.values()
            )
            clients = [client for client in world.clients if client.state == "open" and not client.unacknowledged]
            if is_awaited and clients and self._bursts and self.rng.random() < 0.5:
                self._bursts -= 1
                world._publish(self.rng.choice(clients))
            if world.plan.homes_die and not world.healing and world.connection_point(peer.slot).counters["folded"]:
                self._trouble_home(peer)

    def _trouble_home(self, peer: Peer) -> None:
        """Randomly pause a connection point's disk or crash it. Always crash if an acknowledged reading is unsaved."""
        world = self.world
        writes = [
            write for write in unsynced_writes(world.assembly.session_disks[peer]) if isinstance(write, SaveWatermarks)
        ]
        unsaved = {(*origin, sequence) for write in writes for origin, sequence in write.sequences.items()}
        acknowledged = (one for one in world.publications if one.acknowledged != NEVER)
        names = {(one.publisher.client_id, one.publisher.instance, one.sequence) for one in acknowledged}
        if unsaved & names or self.rng.random() < 0.1:
            world.scaling.crash_member(peer)
        elif self.rng.random() < 0.1:
            world.stop(peer, peer)

    def _cut(self, line: Listening) -> None:
        wire = self.world.wire_of(line)  # type: ignore[arg-type]
        if wire is not None:
            self.world.hang_up(wire)

    def connect(self, one: Listener, but: int | None = None) -> None:
        """Connect a listener to the slot it was redirected to, or to any connection point other than `but`."""
        assembly = self.world.assembly
        serving = [peer.slot for peer in assembly.connection_points() if peer in assembly.serving and peer.slot != but]
        if serving and one.line is None:
            line = Listening(one, one.told_to_go if one.told_to_go in serving else self.rng.choice(serving))
            self.world.open_wire(line, Peer(CONNECTION_POINT, line.connection_point))  # type: ignore[arg-type]
            one.connect(line)

    def settle(self) -> bool:
        """Gradually reconnect the listeners; return whether all are idle."""
        for one in self.present:
            if one.line is None and self.rng.random() < 0.1:  # usually let in-flight messages arrive first
                self.connect(one)
            if one.former is not None and self.world.now_ms >= one.former_until_ms:
                self._cut(one.former)  # the connection point is staying, so it will not close this connection
        return sum(one.idle for one in self.present) == len(self.present)

    def leave(self) -> None:
        """Close every listener's session."""
        for one in self.present:
            one.protocol.leave(end_session=True)
            one.write()

    def _awaits_silence(self) -> bool:
        assembly = self.world.assembly
        tables = (assembly.roles[peer].machine.parts.table for peer in assembly.connection_points())
        rule_subscriptions = (
            one.running_rule
            for table in tables
            for session in table.sessions.values()
            for one in session.rule_subscriptions.values()
        )
        rows = (
            row
            for running_rule in rule_subscriptions
            if running_rule is not None and running_rule.parsed.rule == "silent"
            for row in running_rule.rows.values()
        )
        return not all(row.is_silent for row in rows)

    def _has_allowance(self) -> bool:
        assembly = self.world.assembly
        runners = (assembly.roles[peer].machine.parts.rule_runner for peer in assembly.connection_points())
        return any(one.allowance.length_us(1000 * ALLOWANCE_MS_MAX) for one in runners)  # that of the longest `silent`

    def check_rest(self) -> None:
        """Check the listeners' results once everything is delivered and due. Raises Violation."""
        if not self.present:
            return
        self._bursts = 0
        # The rules' clock is held back for as long as readings have waited inside the broker.
        self.world.settle("no reading waits", lambda: self.settle() and not self._has_allowance())
        # After a restart, `silent` gives devices as long to reconnect as the outage has lasted.
        outages_us = max(
            (sum(end - begin for begin, end, _ in log.pauses) for log in self.logs.all.values()), default=0
        )
        until_ms = self.world.now_ms + (self.world.plan.config.folding.grace_ms or 0) + outages_us // 1000 + QUIET_MS
        self.world.settle("all is due", lambda: self.settle() and self.world.now_ms >= until_ms)
        # A rule's outage may begin up to 5 s before the crash, which postpones `silent` and extends its grace.
        latest_ms = until_ms + 2 * 5000 * max((len(log.pauses) for log in self.logs.all.values()), default=0)
        latest_ms += self.logs.rejoining_us // 1000  # the outage ends only when the process serves clients again
        if self._awaits_silence():
            self.world.settle(
                "silence is due",
                lambda: self.settle() and (not self._awaits_silence() or self.world.now_ms >= latest_ms),
            )
            quiet_ms = self.world.now_ms + QUIET_MS
            self.world.settle("silence is reported", lambda: self.settle() and self.world.now_ms >= quiet_ms)
        for one in self.present:
            self._check_present(one)
        self.logs.check(valid=self.world.plan.validity > 0)

    def _check_present(self, one: Listener) -> None:
        assert one.line is not None, "it was settled"
        machine = self.world.connection_point(one.line.connection_point)
        rule_subscriptions = machine.parts.table.by_client_id[one.client_id].rule_subscriptions
        for number, rule in enumerate(one.rules):
            running_rule = rule_subscriptions[number].running_rule
            assert running_rule is not None, "no limit was reached"
            told = one.numbers.get(number, 0)
            require(told == running_rule.emitted, f"{one.name} was told {told} of {running_rule.emitted} by {rule}")
            log = self.logs.of(running_rule)
            log.is_complete = True
            due = [(told.what, told.arrival.sequence if told.arrival else 0) for told in log.told]
            require(one.got.get(number, []) == due, f"{one.name} got {one.got.get(number)}, {rule} told {due}")
            taken = {(arrival.publisher, arrival.instance, arrival.sequence) for arrival, _ in log.taken}
            for publication in self.world.publications:
                if (
                    one.since[number] < publication.sent
                    and publication.acknowledged != NEVER
                    and publication.attributes
                ):
                    name = publication.publisher.client_id, publication.publisher.instance, publication.sequence
                    require(name in taken, f"{one.name}: {rule} has not taken #{publication.number}")
