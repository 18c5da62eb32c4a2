"""Drives the simulated SDK applications (`program.py`) in a run, and checks what they received."""

import random
from typing import TYPE_CHECKING

import msgpack

from cluster.messages import CONNECTION_POINT, EXIT_POINT, Peer
from tests.sim import checker
from tests.sim.client import NEVER, Publication, State, require
from tests.sim.plan import FILTERS, draw_attributes
from tests.sim.program import WINDOW, Line, Program
from tests.sim.walkers import Walker
from tests.support.cluster.invariants import check_publishing, check_requests

if TYPE_CHECKING:
    from tests.sim.world import World

LATE_MS = 1500
"""A message delay long enough for a view change to proceed without the delayed messages."""


class Programs:
    """Manages a run's SDK applications. `all` also includes the instances that have crashed."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.rng: random.Random = world.rng
        self.all: list[Program] = []
        self._late: list[tuple[int, tuple[Peer, Peer]]] = []  # paused lanes, with their resume times
        kind = Walker if world.plan.walking else Program
        for number in range(world.plan.programs):
            self.all.append(kind(self, f"program-{number}", durable=number % 2 == 0))

    @property
    def present(self) -> list[Program]:
        """The programs that are running."""
        return [one for one in self.all if not one.ended]

    @property
    def subscriptions(self) -> int:
        """The total number of open subscriptions in the running programs."""
        return sum(one.protocol.requests.open_count for one in self.present)

    @property
    def unacknowledged(self) -> int:
        """The number of unacknowledged publications, including those of crashed programs, which may still arrive."""
        return sum(publication.acknowledged == NEVER for one in self.all for publication in one.publications)

    # The Surroundings interface

    @property
    def now_ms(self) -> int:
        """The simulated time."""
        return self._world.now_ms

    def note(self, text: str) -> int:
        """Append a line to the trace and return its stamp."""
        return self._world.note(text)

    def write(self, line: Line, data: bytes) -> None:
        """Send bytes on a program's connection, if it is still open."""
        wire = self._world.wire_of(line)
        if wire is not None:
            self._world.write(wire, data)

    def part(self, line: Line) -> None:
        """End a connection from the program's side."""
        wire = self._world.wire_of(line)
        if wire is not None:
            self._world.hang_up(wire)

    def published(self, publication: Publication) -> None:
        """Check the invariants for a publication that has just been acknowledged."""
        self._world.acknowledged(publication)

    def moving(self, line: Line) -> None:
        """Randomly delay the messages in flight to a connection that its program is moving away from."""
        assembly = self._world.assembly
        if self.rng.random() < 0.3:
            return
        for one in self.present:
            if one.line is not None:
                self._publish(one)
        exit_points = [peer for peer in sorted(assembly.roles) if peer.layer == EXIT_POINT]
        if exit_points:
            lane = self.rng.choice(exit_points), Peer(CONNECTION_POINT, line.connection_point)
            self._world.stop(*lane)
            self._late.append((self.now_ms + LATE_MS, lane))

    def resolve(self, publisher: str, packed: bytes) -> Publication:
        """Return the publication with these bytes."""
        return self._world.resolve(publisher, packed)

    def permits_of(self, client_id: str) -> list[State]:
        """Return the history of the program's receive permissions."""
        return self._world.permits_of(client_id)

    # Actions

    def act(self) -> None:
        """Perform a random action or fault on a random program."""
        rng, trouble = self.rng, self._world.plan.trouble
        one = rng.choice(self.present)
        if one.line is None and rng.random() < 0.7:
            self._connect(one)
            return
        if isinstance(one, Walker):
            walks = [Walker.walk, self._publish, Program.settle, self._cut, self.restart]
            rng.choices(walks, [4, 4, 4, 0.4 * trouble, 0.2 * trouble])[0](one)
            return
        if one.protocol.state == "open" and not one.protocol.requests.open_count:
            one.subscribe(FILTERS[0])  # without a subscription, no loss could be detected
            return
        actions = [
            (4, self._publish),
            (2, self._subscribe),
            (1, self._unsubscribe),
            (3, Program.take),
            (1, Program.acknowledge),
            (0.5 * trouble, self._cut),
            (0.4 * trouble, self.restart),
        ]
        rng.choices([action for _, action in actions], [weight for weight, _ in actions])[0](one)

    def _publish(self, one: Program) -> None:
        made = []
        for _ in range(self.rng.choice((1, 1, 2, 5))):
            number = len(self._world.publications) + 1
            attributes = draw_attributes(self.rng, number)
            sequence = len(one.publications) + len(made) + 1
            publication = Publication(number, one, sequence, msgpack.packb(attributes), attributes)  # type: ignore[arg-type]
            self._world.enter(publication)
            made.append(publication)
        one.publish(made)

    def _subscribe(self, one: Program) -> None:
        if one.protocol.welcome is not None and one.protocol.requests.open_count < min(
            3, self._world.plan.config.client_limits.subscriptions
        ):
            one.subscribe(self.rng.choice(FILTERS))

    def _unsubscribe(self, one: Program) -> None:
        open_ = [number for number in sorted(one.session.histories) if one.protocol.requests.closable(number)]
        if open_:
            one.unsubscribe(self.rng.choice(open_))

    def _connect(self, one: Program) -> None:
        """Connect a program to an address it was redirected to, or else to any connection point."""
        assembly = self._world.assembly
        serving = [peer for peer in assembly.connection_points() if peer in assembly.serving]
        if one.line is not None or not serving:
            return
        peer = self.rng.choice(serving)
        while one.addresses:
            told = Peer(CONNECTION_POINT, int(one.addresses.pop(0).rpartition(":")[2]))
            if told in serving:
                peer = told
                break
        line = Line(one, peer.slot)
        self._world.open_wire(line, peer)
        one.connect(line)

    def _cut(self, one: Program) -> None:
        lines = [line for line in (one.line, one.former) if line is not None]
        if lines:
            self.part(self.rng.choice(lines))

    def restart(self, one: Program) -> None:
        """Crash a program and start a new instance of it."""
        one.die()
        former = one if one.durable else None
        self.all.append(type(one)(self, one.client_id, durable=one.durable, restarts=one.restarts + 1, former=former))

    def tick(self) -> None:
        """Resume the lanes whose delay has expired, and run the programs' timers."""
        while self._late and self._late[0][0] <= self.now_ms:
            self._world.release(*self._late.pop(0)[1])
        for one in self.present:
            one.tick()

    # Shutdown

    def settle(self) -> bool:
        """Gradually reconnect the programs and consume their notifications; return whether all are idle."""
        done = True
        for one in self.present:
            if one.line is None and self.rng.random() < 0.05:  # usually let in-flight messages arrive first
                self._connect(one)
            done = one.settle() and done
        return done

    def leave(self) -> None:
        """Close every program's session."""
        for one in self.present:
            one.leave()

    def check_rest(self, now: int) -> None:
        """Check the delivery guarantees for each program. Raises Violation."""
        world = self._world
        deaths = world.scaling.deaths
        for one in self.all:
            if one.ended and one.durable:
                continue  # the restarted program has the records
            if isinstance(one, Walker):
                one.check(world.publications, is_calm=not world.plan.scaling and not world._recovered)
            else:
                for session in one.sessions:
                    checker.check_session(session, world.publications, now)
            for publication in one.publications:
                require(publication.acknowledged != NEVER or one.ended, f"{one.name}: not all is acknowledged")
            most = one.record.forgiven + WINDOW * deaths
            require(one.record.again <= most, f"{one.name} was given {one.record.again} again, {most} may be")
            check_requests(one.protocol.requests)
            check_publishing(one.protocol.publishing)
