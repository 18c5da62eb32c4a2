"""The oracle for the exit point's join: a plain loop over every publication, client and matcher."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable

from cluster.exit_point.handover import Waiting
from cluster.exit_point.matched import Found, merge
from cluster.exit_point.shared_groups import keep_one_member, members_of
from cluster.messages import SESSION_BITS, Deliver, Run
from cluster.messages.ids import SESSION_MASK
from cluster.wire.columns import UINT32, UINT64, pack


def plain_deliveries(runs, results, skipped, owed, new_tokens):
    """Return what `deliveries` does, but for `can_wait`."""
    found = {place: one for place, one in merge(results).items() if place not in skipped and one[1]}
    keep_one_member(runs, found, members_of(results))
    messages = _messages(runs, found, sorted(found), owed, lambda waiting: new_tokens([waiting])[0])
    return len(found), sorted((slot, message) for slot, message, _ in messages)


def _messages(
    runs: list[Run], found: Found, places: Iterable[int], owed: list[Waiting], token: Callable[[Waiting], int]
) -> list[tuple[int, Deliver, int]]:
    """Return for each connection point its slot, its message, and how many notifications are in it.

    places: of the publications in `found`, ascending. owed: for each run, what will be acknowledged; it waits for each
            of these messages. token: returns a new token for a run.
    """
    # Which run a publication is of: publications are ascending, so one walk along the runs suffices.
    outgoing: dict[int, Outgoing] = {}
    tokens: dict[int, int] = {}
    at, first = 0, 0
    matched = [0] * len(owed)
    for place in places:
        while place >= first + runs[at].count:
            first += runs[at].count
            at += 1
        run = runs[at]
        matched[at] += 1
        payload, clients = found[place]
        for client, numbers in clients.items():
            slot = client >> SESSION_BITS
            out = outgoing.get(slot)
            if out is None:
                out = outgoing[slot] = Outgoing()
            if out.last != place:
                out.last = place
                if out.last_run != at:
                    out.last_run = at
                    number = tokens.get(at)
                    if number is None:
                        number = tokens[at] = token(owed[at])
                    pending = owed[at][2]
                    pending.waits += 1
                    pending.handed += 1
                    out.runs.append((run.publisher, run.instance, run.time_us, number))
                out.run.append(len(out.runs) - 1)
                out.sequence.append(run.first_sequence + place - first)
                out.payloads.append(payload)
            out.clients[client].append((len(out.payloads) - 1, numbers))
    for (_, _, pending), count in zip(owed, matched, strict=True):
        pending.outcome = (count, pending.outcome[1], pending.outcome[2])
    return [(slot, *out.message()) for slot, out in outgoing.items()]


class Outgoing:
    """Gathers a Deliver for one connection point: publications in order, and for each client its notifications."""

    __slots__ = ("clients", "last", "last_run", "payloads", "run", "runs", "sequence")

    def __init__(self) -> None:
        self.runs: list[tuple[str, int, int, int]] = []
        self.run: list[int] = []
        self.sequence: list[int] = []
        self.payloads: list[bytes] = []
        self.clients: defaultdict[int, list[tuple[int, bytes]]] = defaultdict(list)
        self.last = self.last_run = -1

    def message(self) -> tuple[Deliver, int]:
        """Return the message and how many notifications it holds."""
        sessions: list[int] = []
        counts: list[int] = []
        publication: list[int] = []
        matches: list[int] = []
        numbers: list[bytes] = []
        for client, mine in sorted(self.clients.items()):
            sessions.append(client & SESSION_MASK)
            counts.append(len(mine))
            for place, own in mine:
                publication.append(place)
                matches.append(len(own) >> 2)
                numbers.append(own)
        message = Deliver(
            self.runs,
            pack(UINT32, self.run),
            pack(UINT64, self.sequence),
            pack(UINT32, map(len, self.payloads)),
            b"".join(self.payloads),
            pack(UINT32, sessions),
            pack(UINT32, counts),
            pack(UINT32, publication),
            pack(UINT32, matches),
            b"".join(numbers),
        )
        return message, len(numbers)
