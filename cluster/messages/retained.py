"""Queries and replies between connection points about retained messages, which have a time to live.

The field `query` is an id that the reply echoes. A query is repeated under a new id after a recovery or view change.
"""

import msgspec


class RetainedPublication(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A retained message and its remaining lifetime."""

    publisher: str
    instance: int
    sequence: int
    time_us: int  # when the broker accepted it, in Unix microseconds
    until_us: int | None
    """The expiry time in Unix microseconds, used on disk. None means until it is withdrawn."""
    left_ms: int | None
    """The remaining lifetime. None means until it is withdrawn."""
    settled: bool
    """Whether this publication and all earlier ones from its publisher have been acknowledged.

    If so, none of them is still in flight.
    """
    payload: bytes
    key: str = ""
    """The key under which it is retained, or "". Of two publications with the same key, the higher `version` wins."""
    version: int = 0
    is_final: bool = False
    """Whether the publisher can no longer retransmit this publication, which then needs no deduplication."""
    older: list[int] = []
    """The sequences of the publisher's earlier values for the key that may still arrive live."""


class FindRetained(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=1, gc=False):
    """Request the retained messages that match a filter."""

    query: int
    after: tuple[str, int, int] | None
    """The pagination cursor: return only publications after this (publisher, instance, sequence)."""
    normal_form: bytes
    wait_after: tuple[str, int, int] | None = None
    """The reply waits until its keyed publications after this one have been delivered live. None means no wait."""


class FoundRetained(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=2, gc=False):
    """One page of the retained messages that match a FindRetained query, in order."""

    query: int
    publications: list[RetainedPublication]
    upto: tuple[str, int, int] | None
    """The cursor for the next page, unless `ended` is set."""
    ended: bool
    floor: int = 0
    """The version below which the sender's retained messages need no check for older duplicates.

    If one of them has a lower version, all older publications with its key are already deleted.
    """
    waited_ms: int = 0
    """How long the page has waited for publications that were in flight."""


class RetainedSearches(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=60, gc=False):
    """A batch of search requests and result pages for one connection point."""

    messages: list[FindRetained | FoundRetained]


class WithdrawRetained(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=3, gc=False):
    """Withdraw the retained message with this sequence number, for the given publisher instances (None for all)."""

    query: int
    publisher: str
    instances: list[int] | None
    sequence: int


class WithdrawnRetained(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=4, gc=False):
    """Confirms a withdrawal: the sender no longer retains the publication, and will not retain it again."""

    query: int
    instances: list[int]
    """The publisher instances whose publication was withdrawn.

    If the request named no instances, these are all that the sender knew.
    """
    notices: list[bytes] = []
    """The removal notices of those publications, which the requester publishes if an uplink has asked for them."""
    is_watched: bool = False
    """Whether the sender knows of such an uplink."""


class TakeRetained(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=5, gc=False):
    """A departing connection point asks the receiver to take over these retained messages."""

    query: int
    publications: list[RetainedPublication]


class TakenRetained(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=6, gc=False):
    """The reply to a request to take over retained messages. `taken` is false if the replier is also departing."""

    query: int
    taken: bool


class KeyHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The publication currently retained under a key. `payload` is empty unless it was requested."""

    version: int
    publisher: str
    instance: int
    sequence: int
    payload: bytes = b""


class FindKeys(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=15, gc=False):
    """Request the publications that are retained under these keys, with or without their payloads."""

    query: int
    keys: list[str]
    payloads: bool
    places: list[tuple[str, int, int]] = []
    """For each key, the id of the publication that the sender wants to retain under it.

    An id is (publisher, instance, sequence). The list may be empty.
    """


class FoundKeys(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=16, gc=False):
    """The reply to FindKeys, with the publications that are retained under the requested keys.

    `version` is at least the highest version of a retained message that the sender knows.
    """

    query: int
    version: int
    holders: list[tuple[str, KeyHolder]]
    contested: list[str] = []
    """The requested keys that conflict with a pending write at the replying connection point.

    Under these keys, it is about to retain a newer publication from the same publisher.
    """
    is_watched: bool = False
    """Whether the sender knows of an uplink that needs notices of removed publications."""
    claimed: list[str] = []
    """The requested keys under which the sender has an incomplete replacement of its own."""


class ReplaceRetained(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=17, gc=False):
    """Announces new retained messages by key, so that the receiver deletes its older ones with those keys."""

    query: int
    claims: list[tuple[str, int, str, int, int]]
    """(key, version, publisher, instance, sequence) of each new publication; (key, version, "", 0, 0) clears a key."""


class ReplacedRetained(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=18, gc=False):
    """Confirms that the retained messages named in a ReplaceRetained message were replaced.

    `higher` lists the exceptions: keys that already hold a newer publication.
    """

    query: int
    higher: list[tuple[str, KeyHolder]]
    may_have_copy: bool = False
    """Whether a peer may have a retained message that the sender deleted. ReplaceRetained is then resent."""


AboutRetained = (
    FindRetained
    | FoundRetained
    | RetainedSearches
    | WithdrawRetained
    | WithdrawnRetained
    | TakeRetained
    | TakenRetained
    | FindKeys
    | FoundKeys
    | ReplaceRetained
    | ReplacedRetained
)
