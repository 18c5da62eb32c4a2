"""Acknowledges publications to their publishers once they have been delivered.

An acknowledgement goes to the publisher's connection point, or to its new exit point if the publisher has moved. A run
is complete when every connection point that received its notifications has replied Delivered, and its rows are on disk
if the publisher requested that. Acknowledgements are cumulative and in order.

A divided run (`wire/parts.py`) is acknowledged whole. Its connection point resends it whole after a recovery, and a
publication that was acknowledged before could then reach a subscription that was made afterwards.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from cluster.exit_point.handover import Handover, Pending, Publisher, PublisherKey, Waiting
from cluster.helpers import fast_paths
from cluster.messages import (
    CONNECTION_POINT,
    EXIT_POINT,
    SESSION_BITS,
    Acknowledge,
    Instruction,
    Peer,
    PublisherSettled,
    Run,
    Send,
    slot_of,
)
from cluster.messages.ids import first_number

Outcome = tuple[int, int, int]
"""The numbers of matched, rejected and duplicate publications."""


class Settlement:
    """Tracks unconfirmed deliveries, and buffers publishers' acknowledgements per connection point until `send`."""

    def __init__(self, incarnation: int) -> None:
        self.tokens: dict[int, Waiting] = {}
        self._next_token = first_number(incarnation)
        # By connection point, two parallel lists: (client key, last sequence number, rejections), and outcomes.
        self.acknowledgements: defaultdict[int, tuple[list[tuple[int, int, list[tuple[int, str]]]], list[Outcome]]]
        self.acknowledgements = defaultdict(lambda: ([], []))

    def new_tokens(self, waiting: list[Waiting]) -> range:
        """Allocate a delivery token for each run. Connection points echo the token to confirm receipt."""
        tokens = self.allocate(len(waiting))
        self.tokens.update(zip(tokens, waiting, strict=True))
        return tokens

    def allocate(self, count: int) -> range:
        """Return unused delivery tokens, which the caller tracks."""
        tokens = range(self._next_token, self._next_token + count)
        self._next_token = tokens.stop
        return tokens

    def acknowledge_readings(self, runs: Iterable[Run], outcome: Outcome) -> None:
        """Queue the acknowledgements of device readings, whose publishers have no earlier publication pending."""
        by_slot = self.acknowledgements
        for run in runs:
            acknowledgements, outcomes = by_slot[run.client >> SESSION_BITS]
            acknowledgements.append((run.client, run.first_sequence, []))
            outcomes.append(outcome)

    def delivered(self, tokens: list[int]) -> Iterator[Waiting]:
        """Record confirmed delivery tokens, and yield the publications that `settle` can now acknowledge."""
        for token in tokens:
            waiting = self.tokens.get(token)
            if waiting is None:
                continue  # a token from before a recovery
            _, publisher, pending = waiting
            is_last = pending.waits == 1 == len(publisher.pending) and not pending.is_continued
            if fast_paths.ENABLED and is_last and publisher.follower is None:
                # Fast path for a publisher's only pending run; twice as fast as `settle`.
                del self.tokens[token], publisher.pending[0]
                acknowledgements, outcomes = self.acknowledgements[pending.client >> SESSION_BITS]
                acknowledgements.append((pending.client, pending.last, pending.rejected))
                outcomes.append(pending.outcome)
                continue
            pending.waits -= 1
            pending.handed -= 1
            if not pending.handed:
                del self.tokens[token]
            if not pending.waits:
                yield waiting

    def settle(
        self, key: PublisherKey, publisher: Publisher, handover: Handover | None, out: list[Instruction]
    ) -> bool:
        """Acknowledge the publisher's completed publications in order, stopping at the first incomplete one.

        Returns whether the publisher has moved to another exit point and has no pending runs left here.
        """
        pending = publisher.pending
        if fast_paths.ENABLED and len(pending) == 1 and not (pending[0].waits or pending[0].is_continued):
            # Fast path for a single run.
            done = publisher.pending.pop(0)
            self._acknowledge(key, publisher, done, 1, done.rejected, done.outcome, handover, out)
            return publisher.follower is not None
        previous: Pending | None = None
        runs = 0
        rejected: list[tuple[int, str]] = []
        outcome: Outcome = (0, 0, 0)
        for _ in range(_complete(pending)):
            done = publisher.pending.pop(0)
            if previous is not None and previous.client != done.client:  # each session gets its own acknowledgement
                self._acknowledge(key, publisher, previous, runs, rejected, outcome, handover, out)
                runs = 0
                rejected = []
                outcome = (0, 0, 0)
            previous = done
            runs += 1
            rejected += done.rejected
            outcome = _added(outcome, done.outcome)
        if previous is None:
            return False
        self._acknowledge(key, publisher, previous, runs, rejected, outcome, handover, out)
        return publisher.follower is not None and not publisher.pending

    def _acknowledge(
        self,
        key: PublisherKey,
        publisher: Publisher,
        run: Pending,  # the last of the `runs` runs that are acknowledged together
        runs: int,
        rejected: list[tuple[int, str]],
        outcome: Outcome,
        handover: Handover | None,
        out: list[Instruction],
    ) -> None:
        """Queue an acknowledgement for the publisher's connection point or, if it has moved, its new exit point."""
        if publisher.follower is None:
            acknowledgements, outcomes = self.acknowledgements[slot_of(run.client)]
            acknowledgements.append((run.client, run.last, rejected))
            outcomes.append(outcome)
            return
        assert handover is not None, f"{key} has a follower without a handover"
        name, instance, home = key
        settled = PublisherSettled(handover.epoch, name, instance, runs, run.client, run.last, rejected, outcome, home)
        out.append(Send(Peer(EXIT_POINT, publisher.follower), settled))

    def send(self, connection_points: Collection[int], epoch: int, out: list[Instruction]) -> None:
        """Send the buffered acknowledgements. `epoch` is that of the last start or recovery."""
        for slot, done in self.acknowledgements.items():
            if slot in connection_points:  # otherwise it has left, and its clients have retransmitted
                out.append(Send(Peer(CONNECTION_POINT, slot), Acknowledge(*done, epoch)))
        self.acknowledgements.clear()

    def reset(self) -> None:
        """Forget all unacknowledged publications, which publishers retransmit after a recovery."""
        self.tokens.clear()
        self.acknowledgements.clear()


def settled_before(publisher: Publisher, message: PublisherSettled) -> None:
    """Mark as complete the publications that the publisher's previous exit point has reported as delivered."""
    done = [pending for pending in publisher.pending if pending.former and pending.waits][: message.runs]
    assert len(done) == message.runs, (
        f"{message.publisher}: {message.runs} runs are settled, {len(done)} were handed over"
    )
    for pending in done:
        pending.waits = 0
        pending.client = message.client
        pending.last = message.upto
    done[-1].rejected = message.rejected  # the message has totals, so only one run may carry them
    done[-1].outcome = message.outcome


def _complete(pending: list[Pending]) -> int:
    """Return the number of leading runs that wait for nothing, without the heads of a run whose rest still does."""
    count = 0
    for end, one in enumerate(pending, start=1):
        if one.waits:
            break
        if not one.is_continued:
            count = end
    return count


def _added(one: Outcome, other: Outcome) -> Outcome:
    return one[0] + other[0], one[1] + other[1], one[2] + other[2]
