"""The data path: messages from the publisher's connection point to the subscribers', and acknowledgements back.

A run is a group of consecutive publications that one publisher sent in one frame. Python code works per run and per
batch. Per-publication data is stored in columns, which are little-endian arrays inside `bytes` (`wire/columns.py`). A
publication's own bytes pass through unchanged, and only matchers parse them.
"""

from __future__ import annotations

import msgspec

from cluster.messages.base import Message
from cluster.messages.subscriptions import GroupMember


class Run(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consecutive publications from one publisher."""

    publisher: str
    instance: int
    """Distinguishes restarts of the publisher. (publisher, instance, sequence) identifies a publication."""
    client: int
    """The publisher's client key, used to route the acknowledgement."""
    first_sequence: int
    count: int
    time_us: int
    """When the connection point accepted the run, in Unix microseconds."""
    stored: bool = False
    """Whether the acknowledgement waits until the matching publications are on disk in the matched output."""
    published_us: int = 0
    """Publication time on the publisher's clock, or 0 if not given."""
    settled: int = 0
    """The publisher has received acknowledgements up to this sequence number, and will not retransmit those."""
    can_wait: bool = False
    """Whether the acknowledgement may be delayed by a tick because nobody waits for it, as with QoS 0."""

    @property
    def last_sequence(self) -> int:
        return self.first_sequence + self.count - 1


class Publications(Message, frozen=True, array_like=True, tag=1, gc=False):
    """Connection point to access point: accepted publications. `lengths` holds each one's size as a uint32."""

    runs: list[Run]
    lengths: bytes
    payload: bytes


class Batch(Message, frozen=True, array_like=True, omit_defaults=True, tag=2, gc=False):
    """Access point to each matcher in `expect`: publications to match. A batch is never split or merged in transit."""

    epoch: int
    expect: list[int]
    sequence: int
    """Sequence number of the first publication, without gaps per access point incarnation."""
    runs: list[Run]
    exit_points: list[int]
    """For each run, the slot of the exit point that merges its results."""
    exit_sequences: list[int]
    """For each run, its first sequence number in the gapless stream from this access point to that exit point."""
    lengths: bytes
    payload: bytes
    copy: int = 0
    """The copy of the matcher layer that handles the batch, as an index into `View.copies`."""


class Result(Message, frozen=True, array_like=True, omit_defaults=True, tag=3, gc=False):
    """Matcher to exit point: the matches for those runs of a batch that are assigned to this exit point.

    It is sent even without matches, because it advances the matcher's watermark for the access point.
    """

    epoch: int
    expect: list[int]
    access_point: int
    sequence: int
    """The exit sequence number of the first publication. The runs continue from it without gaps."""
    runs: list[Run]
    rejected: list[tuple[int, str]]
    """(index, reason) of malformed publications. All matchers report the same ones."""
    matched: bytes
    """Ascending uint32 indices of the publications with matches, counted across the runs.

    With `output.all`, one designated matcher lists every well-formed publication.
    """
    notifications: bytes
    """uint32 per listed publication: the number of clients that receive it."""
    clients: bytes
    """uint64 client key per notification, ascending within a publication."""
    matches: bytes
    """uint32 per notification: the count of its entries in `numbers`."""
    numbers: bytes
    """uint32 per match: the client's subscription number."""
    lengths: bytes
    """uint32 per listed publication: its size in `payload`."""
    payload: bytes
    members: dict[int, GroupMember] | None = None
    """The shared subscriptions among the matches, or None."""


class Deliver(Message, frozen=True, array_like=True, tag=4, gc=False):
    """Exit point to connection point: notifications for its clients, sorted by client and then by delivery order."""

    runs: list[tuple[str, int, int, int]]
    """(publisher, instance, time_us, token) of each run. Delivered returns the token."""
    run: bytes
    """uint32 per publication: an index into `runs`. Some publications may be only for other connection points."""
    sequence: bytes
    """uint64 per publication: the publisher's sequence number."""
    lengths: bytes
    """uint32 per publication: its size in `payload`."""
    payload: bytes
    sessions: bytes
    """uint32 session number of each receiving client."""
    notifications: bytes
    """uint32 per receiving client: its number of notifications."""
    publication: bytes
    """uint32 per notification: the index of its publication."""
    matches: bytes
    """uint32 per notification: the count of its entries in `numbers`."""
    numbers: bytes
    """uint32 per match: the client's subscription number."""
    can_wait: bool = False
    """Whether all runs have `can_wait`, so that Delivered may be delayed until the next tick."""


class Delivered(Message, frozen=True, array_like=True, tag=5, gc=False):
    """Connection point to exit point: all notifications of these runs are queued, or dropped by a queue policy."""

    tokens: list[int]


class Acknowledge(Message, frozen=True, array_like=True, tag=6, gc=False):
    """Exit point to the publishers' connection point: these publications are fully processed."""

    acknowledgements: list[tuple[int, int, list[tuple[int, str]]]]
    """Per client: (client key, last processed sequence number, [(sequence, reason) of malformed publications])."""
    outcomes: list[tuple[int, int, int]]
    """Per acknowledgement: the numbers of matched, malformed and duplicate publications."""
    since: int
    """The epoch of the exit point's last Recover, or of its first view.

    A connection point ignores acknowledgements older than its own last Recover, because it retransmits those
    publications. Otherwise a client could subscribe after an acknowledgement and still receive the publication.
    """


class NameClients(Message, frozen=True, array_like=True, tag=11, gc=False):
    """Connection point to exit points: the ids of subscribing clients, because output rows store only client keys."""

    names: list[tuple[int, str]]
    """(client key, client id) pairs."""
    ended: list[int]
    """Clients whose sessions have ended. Rows for them may still be in flight."""


PublicationMessage = Publications | Batch | Result | Deliver | Delivered | Acknowledge | NameClients
