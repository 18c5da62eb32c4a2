"""The way of a publication, from the publisher's connection point to the subscribers', and back.

A *run* is some consecutive publications of one publisher that came in one frame. Work in Python is done per run
and per batch; what belongs to single publications sits in columns: little-endian arrays inside `bytes`
(`columns.py`). A publication's own bytes pass through untouched; only matchers read them.
"""

from __future__ import annotations

import msgspec

from cluster.messages.base import Message
from cluster.messages.subscriptions import GroupMember


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consecutive publications of one publisher.

    instance: a number for each start of the publishing program; with publisher and sequence it names a publication.
    client:   who published, for the acknowledgement.
    time_us:  when the connection point took them in, microseconds since 1970.
    stored:   the acknowledgement waits until what matches is in the matched output, and that on disk.
    published_us: when they were published, by the publisher's clock; 0 if it did not say.
    settled:  the publisher sends none at or below this sequence again: it knows that they are acknowledged.
    can_wait: nobody waits for the acknowledgement, so it may come a tick late: a device's reading of QoS 0.
    """

    publisher: str
    instance: int
    client: int
    first_sequence: int
    count: int
    time_us: int
    stored: bool = False
    published_us: int = 0
    settled: int = 0
    can_wait: bool = False

    @property
    def last_sequence(self) -> int:
        """The last publication's."""
        return self.first_sequence + self.count - 1


class Publications(Message, frozen=True, array_like=True, tag=1, gc=False):
    """CP -> AP. `lengths`: uint32 per publication of all runs in order, its bytes in `payload`."""

    runs: list[Run]
    lengths: bytes
    payload: bytes


class Batch(Message, frozen=True, array_like=True, omit_defaults=True, tag=2, gc=False):
    """AP -> every matcher in `expect`, one encoding for all. Never cut or merged on its way.

    sequence:        of the first publication, dense per access point and incarnation.
    exit_points:     per run, the slot that joins the answers.
    exit_sequences:  per run, the sequence of its first publication, dense per (access point incarnation, exit point).
    copy:            which copy of the matchers answers, as an index into `View.copies`.
    """

    epoch: int
    expect: list[int]
    sequence: int
    runs: list[Run]
    exit_points: list[int]
    exit_sequences: list[int]
    lengths: bytes
    payload: bytes
    copy: int = 0


class Result(Message, frozen=True, array_like=True, omit_defaults=True, tag=3, gc=False):
    """Matcher -> EP: what one matcher found in the runs of one batch that this exit point joins.

    Without a hit it is sent all the same: it moves the matcher's watermark for the access point.

    sequence:      the exit sequence of the first publication; the runs are dense from there.
    rejected:      (publication, reason) of those that are not well-formed; the same at every matcher.
    matched:       uint32, which publications (counted through the runs) have hits, ascending. Of one matcher, where
                   everything is written to the output: all that are well-formed (`routing.teller_of`).
    notifications: uint32 per matched publication, how many clients it is for; 0 for one without hits.
    clients:       uint64 per notification, ascending within a publication.
    matches:       uint32 per notification, how many of `numbers` are its own.
    numbers:       uint32 per hit, the client's number of a subscription that matches.
    lengths, payload: of the matched publications.
    members:       the shared subscriptions among the batch's hits; None if there are none.
    """

    epoch: int
    expect: list[int]
    access_point: int
    sequence: int
    runs: list[Run]
    rejected: list[tuple[int, str]]
    matched: bytes
    notifications: bytes
    clients: bytes
    matches: bytes
    numbers: bytes
    lengths: bytes
    payload: bytes
    members: dict[int, GroupMember] | None = None


class Deliver(Message, frozen=True, array_like=True, tag=4, gc=False):
    """EP -> CP: notifications for clients of this connection point, sorted by client, then in delivery order.

    runs:        (publisher, instance, time_us, token); the token comes back in Delivered.
    run, sequence, lengths, payload: per publication in this message: index into runs (uint32), the publisher's
                 number (uint64), bytes (uint32). Some may be for clients of other connection points only.
    sessions:    uint32 per client that gets something; notifications: uint32 per client, how many.
    publication: uint32 per notification, an index into the publications.
    matches:     uint32 per notification, how many of `numbers` are its own.
    numbers:     uint32 per hit, the client's number of a subscription that matches.
    can_wait:    all runs can, so Delivered may be put off until the next tick.
    """

    runs: list[tuple[str, int, int, int]]
    run: bytes
    sequence: bytes
    lengths: bytes
    payload: bytes
    sessions: bytes
    notifications: bytes
    publication: bytes
    matches: bytes
    numbers: bytes
    can_wait: bool = False


class Delivered(Message, frozen=True, array_like=True, tag=5, gc=False):
    """CP -> EP: all notifications of these runs are in their subscribers' queues, or were dropped by a queue's
    policy."""

    tokens: list[int]


class Acknowledge(Message, frozen=True, array_like=True, tag=6, gc=False):
    """EP -> CP of the publishers: these publications are done.

    acknowledgements: (client, upto, rejected), of each client: all up to the sequence `upto` are done, and those of
                      `rejected`, with (sequence, reason), were not well-formed.
    outcomes: for each acknowledgement, how many of its publications had matches, were not well-formed, and were
              doubles.
    since:    the epoch of the last Recover that the exit point has heard, or of the view that it began with. The
              connection point ignores an acknowledgement from before its own last Recover, as the publications are sent
              again: a client that was told could subscribe after it and still get a publication that it knows to be
                     done.
    """

    acknowledgements: list[tuple[int, int, list[tuple[int, str]]]]
    outcomes: list[tuple[int, int, int]]
    since: int


class NameClients(Message, frozen=True, array_like=True, tag=11, gc=False):
    """CP -> EPs: the ids of clients with subscriptions, for the matched output, whose rows have numbers.

    names: (client, id). ended: clients whose sessions have ended; rows for them may still be on their way.
    """

    names: list[tuple[int, str]]
    ended: list[int]


PublicationMessage = Publications | Batch | Result | Deliver | Delivered | Acknowledge | NameClients
