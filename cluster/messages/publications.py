"""The data path: messages from the publisher's connection point to the subscribers', and acknowledgements back.

A run is a group of consecutive publications that one publisher sent in one frame. Python code works per run and per
batch. Per-publication data is stored in columns, which are little-endian arrays inside `bytes` (`wire/columns.py`). A
publication's own bytes pass through unchanged, and only matchers parse them.
"""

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
    """When the connection point accepted these publications, in Unix microseconds."""
    stored: bool = False
    """Whether the acknowledgement waits until the matching publications are on disk in the matched output."""
    published_us: int = 0
    """Publication time on the publisher's clock, or 0 if not given."""
    settled: int = 0
    """The publisher has received acknowledgements up to this sequence number, and will not retransmit those."""
    can_wait: bool = False
    """Whether the acknowledgement may be delayed by a tick because nobody waits for it, as with QoS 0."""
    is_single_reading: bool = False
    """Whether this run is one MQTT message with QoS 0 or 1 from a client with nothing else in flight."""
    home: int | None = None
    """The slot of the connection point that selects the exit point, or None if the publisher's name selects it.

    Only MQTT publications have a home, because SDK clients retransmit through any connection point.
    """
    readings: bytes = b""
    """If not empty, this run stands for `count` readings from different publishers (`wire/rounds.py`)."""
    split: bytes = b""
    """If not empty, the MQTT message whose readings these publications are (`wire/split.py`)."""
    has_summaries: bool = False
    """Whether these publications are a gateway's summaries (`cluster/rules/summary.py`) instead of readings."""
    is_continued: bool = False
    """Whether this is the head of a divided run (`wire/parts.py`), which is acknowledged together with its rest."""

    @property
    def last_sequence(self) -> int:
        return self.first_sequence + self.count - 1


class Publications(Message, frozen=True, array_like=True, tag=1, gc=False):
    """Connection point to access point: accepted publications. `lengths` holds each one's size as a uint32."""

    runs: list[Run]
    lengths: bytes
    payload: bytes


class Batch(Message, frozen=True, array_like=True, omit_defaults=True, tag=2, gc=False):
    """Access point to each matcher in `expect`: publications to match. Each may answer it in different parts."""

    epoch: int
    expect: list[int]  # the slots of the matchers whose results the exit point must wait for
    sequence: int
    """The sequence number of the batch's first publication.

    Each access point process numbers its publications without gaps. The parts of a divided batch keep its number.
    """
    runs: list[Run]
    exit_points: list[int]
    """The destination exit point for each entry of `runs`, as a slot number."""
    exit_sequences: list[int]
    """The starting sequence number of each entry of `runs`, which the exit point uses to restore the order."""
    lengths: bytes
    payload: bytes
    copy: int = 0
    """The matcher replica set (copy) that handles the batch, as an index into `View.copies`."""


class Result(Message, frozen=True, array_like=True, omit_defaults=True, tag=3, gc=False):
    """Matcher to exit point: the match results for a batch of publications.

    It covers only the publications that this exit point is responsible for. It is sent even without matches, because it
    advances the matcher's watermark for the access point.
    """

    epoch: int
    expect: list[int]  # copied from the Batch
    access_point: int
    sequence: int
    """The sequence number of the first publication.

    Publications are numbered without gaps for each pair of access point and exit point.
    """
    runs: list[Run]
    rejected: list[tuple[int, str]]
    """(index, reason) of malformed publications. All matchers report the same ones."""
    matched: bytes
    """The ascending uint32 positions, within this message's publications, of those that matched.

    With `output.all`, one designated matcher lists every well-formed publication.
    """
    notifications: bytes
    """uint32 per publication in `matched`: the number of clients that receive it."""
    clients: bytes
    """uint64 client key per notification, ascending within a publication."""
    matches: bytes
    """uint32 per notification: how many of the client's subscriptions matched. `numbers` lists them."""
    numbers: bytes
    """uint32 per match: the client's subscription number."""
    lengths: bytes
    """uint32 per publication in `matched`: its size in `payload`."""
    payload: bytes
    members: dict[int, GroupMember] | None = None
    """The shared subscriptions among the matches, or None."""


class Deliver(Message, frozen=True, array_like=True, tag=4, gc=False):
    """Exit point to connection point: notifications for its clients, grouped by client, each in delivery order."""

    runs: list[tuple[str, int, int, int]]
    """(publisher, instance, time_us, delivery id) of each run of consecutive publications. The reply echoes the id."""
    run: bytes
    """uint32 per publication: the index of its entry in `runs`.

    Some of the publications may have recipients only at other connection points.
    """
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
    """uint32 per notification: how many of the client's subscriptions matched. `numbers` lists them."""
    numbers: bytes
    """uint32 per match: the client's subscription number."""
    can_wait: bool = False
    """Whether the reply may be delayed until the next tick, because no publisher is waiting for it."""
    written: tuple[tuple[str, int, int], ...] = ()
    """(publisher, instance, last sequence) of retransmissions that the matched output had before the last recovery."""
    splits: tuple[Run, ...] = ()
    """Those of the runs that are the readings of a split message."""
    summaries: tuple[Run, ...] = ()
    """The batch's runs of summaries."""


class Delivered(Message, frozen=True, array_like=True, tag=5, gc=False):
    """Connection point to exit point: the notifications with these delivery ids are queued, or dropped by a policy."""

    tokens: list[int]
    is_saturated: bool = False
    """Whether the sender has no idle time, and so asks for fewer, larger messages."""


class Acknowledge(Message, frozen=True, array_like=True, tag=6, gc=False):
    """Exit point to the publishers' connection point: these publications are fully processed."""

    acknowledgements: list[tuple[int, int, list[tuple[int, str]]]]
    """Per client: (client key, last processed sequence number, [(sequence, reason) of malformed publications])."""
    outcomes: list[tuple[int, int, int]]
    """Per acknowledgement: the numbers of matched, malformed and duplicate publications."""
    since: int
    """The epoch in which the exit point last started or recovered, used to detect stale acknowledgements.

    A connection point ignores acknowledgements older than its own last Recover, because it retransmits those
    publications. Otherwise a client could subscribe after an acknowledgement and still receive the publication.
    """


class NameClients(Message, frozen=True, array_like=True, tag=11, gc=False):
    """Connection point to exit points: the client ids that belong to numeric client keys.

    Sent for subscribing clients, because output rows store only the keys.
    """

    names: list[tuple[int, str]]
    """(client key, client id) pairs."""
    ended: list[int]
    """Keys of the clients whose sessions have ended. Output rows for them may still be in flight."""
    queues: frozenset[int] | None = None
    """The ids of all of the sender's durable subscriptions with `since`, or None if they have not changed."""
    backlogs: tuple[dict[int, int], ...] | None = None
    """The offsets from which the sender's sinks have yet to read the output, or None if they have not changed."""


class PublishersFinished(Message, frozen=True, array_like=True, tag=12, gc=False):
    """Connection point to exit points, and on to all connection points: publishers that will never retransmit.

    The receivers delete these publishers' deduplication state.
    """

    publishers: list[tuple[str, int]]
    """(publisher, instance) pairs."""


PublicationMessage = (
    Publications | Batch | Result | Deliver | Delivered | Acknowledge | NameClients | PublishersFinished
)
