"""A connection point that is to leave hands its durable sessions to others: the messages between the two.

`connection_point/session_sender.py` has the steps. A session goes in numbered pieces. Each piece travels in a Relay, is
answered with AboutHandover, and is sent again until it is. Of other sessions only the state of their rules is handed
over (`connection_point/fold_moves.py`).
"""

from __future__ import annotations

import msgspec


class BringSession(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=7, gc=False):
    """The first step: open these subscriptions of the session as well, so that notifications come to both homes.

    handover: the sender's number of this attempt.
    frozen:   whether the sender takes no more notifications for the session.
    after:    the receiver numbers the notifications that come from here on.
    place:    the number of this piece, from 0 on. last: whether it is the last one.
    subscriptions: (number, filter, policy, normal form) of each.
    context:  the values of the `$names` in them.
    """

    handover: int
    client_id: str
    frozen: bool
    after: int
    place: int
    last: bool
    subscriptions: list[tuple[int, str, str, bytes]]
    context: dict[str, bool | int | float | str] = {}


class HandSession(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=8, gc=False):
    """The second step: the session itself. With the last piece the receiver becomes its home.

    state, deliveries: as on disk; in the first piece only.
    entries: notifications that the client has not settled, encoded as (position, entry as on disk).
    marks:   (publisher, instance, sequence): the last publication of each that the sender has taken for the session.
    folds:   a piece of the bytes that hold the state of its rules.
    """

    handover: int
    client_id: str
    place: int
    last: bool
    state: bytes
    deliveries: bytes
    entries: bytes
    marks: list[tuple[str, int, int]]
    folds: bytes = b""


class AboutHandover(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=9, gc=False):
    """The receiver's answer to a piece.

    word: `next`     send the piece number `place`
          `held`     the matchers have the subscriptions: the session itself can follow
          `taken`    the connection point that says this is the session's home
          `refused`  it is to leave itself: ask another one
          `unknown`  it knows nothing of this attempt: begin with BringSession again
    """

    handover: int
    client_id: str
    word: str
    place: int


class KeepSession(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=10, gc=False):
    """The session stays with the sender after all: close the subscriptions that were opened in this attempt."""

    handover: int
    client_id: str


class HandFolds(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=30, gc=False):
    """A piece of the state of a client's rules, from its session `former` to its session `successor`; both are keys.

    offset: where the piece begins. size: of the whole state, in bytes.
    """

    former: int
    successor: int
    client_id: str
    instance: int
    offset: int
    size: int
    piece: bytes


class FoldsTaken(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=31, gc=False):
    """The answer to HandFolds. size: how many bytes have come; None if no such session waits for them."""

    former: int
    size: int | None


AboutSession = HandFolds | FoldsTaken | BringSession | HandSession | AboutHandover | KeepSession
