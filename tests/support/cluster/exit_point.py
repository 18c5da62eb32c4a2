"""Test harness for one exit point's state machine."""

import struct
from typing import Any

from cluster.config import Config
from cluster.exit_point.machine import ExitPoint
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR_PEER,
    MATCHER,
    Acknowledge,
    Deliver,
    Delivered,
    Message,
    Peer,
    Received,
    Result,
    RoundEnded,
    Run,
    Send,
    client_key,
)
from tests.support.cluster.views import view

PUBLISHER = client_key(0, 77)

Found = dict[int, dict[int, list[int]]]
VIEW = view(connection_points=range(3), access_points=range(4), matchers=range(6))


def u32(*numbers: int) -> bytes:
    return struct.pack(f"<{len(numbers)}I", *numbers)


def unpack(kind: str, data: bytes) -> tuple[int, ...]:
    return struct.unpack(f"<{len(data) // (8 if kind == 'Q' else 4)}{kind}", data)


def run(name: str = "p", first: int = 1, count: int = 1, *, client: int = PUBLISHER, instance: int = 1) -> Run:
    return Run(name, instance, client, first, count, 5)


def result(
    runs: list[Run],
    found: Found | None = None,
    *,
    sequence: int = 1,
    access_point: int = 0,
    expect: tuple[int, ...] = (0,),
    rejected: list[tuple[int, str]] | None = None,
) -> Result:
    """Build a Result. `found` maps publication index -> client -> subscription numbers. Payloads are letters."""
    found = found or {}
    rows = [(client, numbers) for place in sorted(found) for client, numbers in sorted(found[place].items())]
    return Result(
        1,
        list(expect),
        access_point,
        sequence,
        runs,
        rejected or [],
        u32(*sorted(found)),
        u32(*(len(found[place]) for place in sorted(found))),
        struct.pack(f"<{len(rows)}Q", *(client for client, _ in rows)),
        u32(*(len(numbers) for _, numbers in rows)),
        u32(*(number for _, numbers in rows for number in numbers)),
        u32(*[1] * len(found)),
        bytes(97 + place % 26 for place in sorted(found)),
    )


class Bench:
    """Test harness that drives an exit point and records its deliveries and acknowledgements."""

    def __init__(self) -> None:
        self.machine = ExitPoint(0, 1, Config())
        self.feed(Received(COORDINATOR_PEER, VIEW.install()))
        self.sent: list[tuple[Peer, Message]] = []

    def feed(self, event: Any) -> None:
        for instruction in self.machine.handle(event):
            assert isinstance(instruction, Send)
            self.sent.append((instruction.peer, instruction.message))

    def join(self, message: Result, matcher: int = 0) -> None:
        self.feed(Received(Peer(MATCHER, matcher), message))

    def delivered(self, *tokens: int, connection_point: int = 0) -> None:
        self.feed(Received(Peer(CONNECTION_POINT, connection_point), Delivered(list(tokens))))

    def handed(self) -> list[tuple[int, int, str, int, tuple[int, ...], bytes]]:
        """Return (connection point, session, publisher, sequence, numbers, payload) of all notifications so far."""
        self.feed(RoundEnded())
        out = []
        kept = []
        for peer, message in self.sent:
            if not isinstance(message, Deliver):
                kept.append((peer, message))
                continue
            out += [(peer.slot, *row) for row in rows_of(message)]
        self.sent = kept
        return out

    def tokens(self) -> list[tuple[int, int]]:
        """Return (connection point, token) for the Deliver messages sent so far, without consuming them."""
        return [
            (peer.slot, token)
            for peer, message in self.sent
            if isinstance(message, Deliver)
            for _, _, _, token in message.runs
        ]

    def acknowledged(self) -> list[tuple[int, int, list[tuple[int, str]]]]:
        """End the round and return its acknowledgements in order, as (client, highest sequence, rejections)."""
        self.feed(RoundEnded())
        out = []
        for peer, message in self.sent:
            if isinstance(message, Acknowledge):
                assert peer.layer == CONNECTION_POINT
                for client, upto, rejected in message.acknowledgements:
                    assert client >> 32 == peer.slot
                    out.append((client, upto, rejected))
        self.sent = [(peer, message) for peer, message in self.sent if not isinstance(message, Acknowledge)]
        return out


def rows_of(message: Deliver) -> list[tuple[int, str, int, tuple[int, ...], bytes]]:
    """Validate the message and return (session, publisher, sequence, numbers, payload) per notification."""
    runs, sequences, lengths = unpack("I", message.run), unpack("Q", message.sequence), unpack("I", message.lengths)
    assert len(runs) == len(sequences) == len(lengths)
    assert list(runs) == sorted(runs)
    assert sum(lengths) == len(message.payload)
    sessions, counts = unpack("I", message.sessions), unpack("I", message.notifications)
    assert list(sessions) == sorted(set(sessions))
    publications, matches = unpack("I", message.publication), unpack("I", message.matches)
    numbers = unpack("I", message.numbers)
    assert sum(counts) == len(publications) == len(matches)
    assert sum(matches) == len(numbers)
    assert set(publications) == set(range(len(runs))), "a publication that nobody gets"
    assert set(runs) == set(range(len(message.runs))), "a run without a publication"
    out = []
    at = place = 0
    for session, count in zip(sessions, counts, strict=True):
        mine = publications[at : at + count]
        assert list(mine) == sorted(set(mine))
        for publication, match in zip(mine, matches[at : at + count], strict=True):
            begin = sum(lengths[:publication])
            payload = message.payload[begin : begin + lengths[publication]]
            name = message.runs[runs[publication]][0]
            out.append((session, name, sequences[publication], numbers[place : place + match], payload))
            place += match
        at += count
    return out
