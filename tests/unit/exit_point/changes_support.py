"""The helpers that `test_changes.py` shares with other test modules."""

from cluster.config import Config
from cluster.exit_point.machine import ExitPoint
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    Acknowledge,
    Begin,
    Deliver,
    Delivered,
    Instruction,
    Message,
    Peer,
    PublisherState,
    PublisherStates,
    Received,
    Result,
    RoundEnded,
    Run,
    Send,
    StreamEnd,
    client_key,
)
from cluster.view import View
from tests.support.cluster.exit_point import Found, result, rows_of
from tests.support.cluster.views import exit_point_of, prepare, view

CLIENT = client_key(0, 1)
HIT: Found = {0: {CLIENT: [0]}}

EXIT_POINTS = view(1, access_points=(0, 1), exit_points=(0, 1)), view(2, access_points=(0, 1), exit_points=(1, 2))


def moving(source: int, target: int, number: int = 0) -> str:
    """Return a publisher name that is routed to exit point `source` before the view change and `target` after it."""
    before, after = (one.exit_points for one in EXIT_POINTS)
    names = (f"p{number}" for number in range(10_000))
    return [
        name
        for name, _ in zip(
            (name for name in names if (exit_point_of(before, name), exit_point_of(after, name)) == (source, target)),
            range(number + 1),
            strict=False,
        )
    ][number]


class Bench:
    """Test harness that drives an exit point through a view change and records its deliveries."""

    def __init__(
        self, views: tuple[View, View], slot: int = 0, *, prepared: bool = True, config: Config | None = None
    ) -> None:
        self.machine = ExitPoint(slot, 1, config or Config())
        self.delivered: list[tuple[str, int]] = []
        self.tokens: list[int] = []
        self.before, self.after = views
        assert self.tell(COORDINATOR_PEER, self.before.install()) == []
        if prepared:
            self.prepare()

    def prepare(self) -> None:
        assert self.tell(COORDINATOR_PEER, prepare(self.after)) == []

    def tell(self, peer: Peer, message: Message) -> list[Instruction]:
        """Pass a message to the exit point and return the resulting instructions, except deliveries."""
        return self._taken(self.machine.handle(Received(peer, message)))

    def drain(self) -> list[Instruction]:
        return self._taken(self.machine.handle(RoundEnded()))

    def _taken(self, out: list[Instruction]) -> list[Instruction]:
        rest = []
        for one in out:
            if isinstance(one, Send) and isinstance(one.message, Deliver):
                self.delivered += [(row[1], row[2]) for row in rows_of(one.message)]
                self.tokens += [token for _, _, _, token in one.message.runs]
            else:
                rest.append(one)
        return rest

    def join(
        self,
        epoch: int,
        access_point: int,
        sequence: int,
        one: Run,
        *,
        found: Found | None = None,
        by: int | None = None,
    ) -> list[Instruction]:
        """Send the exit point a Result from every matcher of the epoch, or only from matcher `by`."""
        matchers = (self.before if epoch == 1 else self.after).matchers
        made = result(
            [one], HIT if found is None else found, sequence=sequence, access_point=access_point, expect=matchers
        )
        message = Result(epoch, *[getattr(made, name) for name in made.__struct_fields__[1:]])
        said = []
        for matcher in matchers if by is None else (by,):
            said += self.tell(Peer(MATCHER, matcher), message)
        return said

    def end(self, access_point: int, sequence: int = 1) -> list[Instruction]:
        """Make a matcher of the old view report the end of the access point's stream."""
        return self.tell(Peer(MATCHER, self.before.matchers[0]), StreamEnd(1, access_point, sequence))

    def begin(self) -> list[Instruction]:
        return self.tell(COORDINATOR_PEER, Begin(2))

    def states(self, slot: int, *states: PublisherState, last: bool = False) -> list[Instruction]:
        return self.tell(Peer(EXIT_POINT, slot), PublisherStates(2, list(states), last))

    def done(self, *tokens: int) -> list[Instruction]:
        return self.tell(Peer(CONNECTION_POINT, 0), Delivered(list(tokens)))

    def acknowledged(self) -> list[tuple[int, int]]:
        """End the round and return its acknowledgements as (client, highest acknowledged sequence)."""
        return [
            (client, upto)
            for one in self.drain()
            if isinstance(one, Send) and isinstance(one.message, Acknowledge)
            for client, upto, _ in one.message.acknowledgements
        ]
