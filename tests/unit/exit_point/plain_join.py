"""Reference implementation of the exit point's join: a plain loop over publications, clients and matchers."""

from collections import defaultdict
from collections.abc import Callable, Iterable

from cluster.exit_point.handover import Waiting
from cluster.exit_point.matched import Found, merge
from cluster.exit_point.shared_groups import keep_one_member, members_of
from cluster.messages import SESSION_BITS, Deliver, Run
from cluster.messages.ids import SESSION_MASK
from cluster.wire.columns import UINT32, UINT64, pack


def plain_deliveries(runs, results, skipped, owed, new_tokens):
    """Return the same result as `deliveries`, without the `can_wait` flag."""
    found = {place: one for place, one in merge(results).items() if place not in skipped and one[1]}
    keep_one_member(runs, found, members_of(results))
    found = {place: one for place, one in found.items() if one[1]}
    messages = _messages(runs, found, sorted(found), owed, lambda waiting: new_tokens([waiting])[0])
    return len(found), sorted((slot, message) for slot, message, _ in messages)


def _messages(
    runs: list[Run], found: Found, places: Iterable[int], owed: list[Waiting], token: Callable[[Waiting], int]
) -> list[tuple[int, Deliver, int]]:
    """Return (slot, Deliver message, notification count) for each connection point.

    `places` lists the publication indices in `found`, ascending. `owed` holds each run's pending acknowledgement, which
    waits for these messages. `token` allocates a token for a run.
    """
    # Publication indices ascend, so one pass over the runs finds the run of each publication.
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
    """Builder of one connection point's Deliver message: ordered publications and each client's notifications."""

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
