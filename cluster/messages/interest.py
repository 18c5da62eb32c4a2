"""Relayed messages with which connection points find out whether any subscription wants a source.

`connection_point/interest/` describes the protocol.
"""

import msgspec


class AnnouncedSource(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One announcement of a source, with the user's role applied."""

    id: int
    """Unique within the process that has the source's connection. A changed announcement gets a new id."""
    client_id: str
    instance: int
    generation: int
    """See `Advertise.generation`."""
    number: int
    """The client's number for the source."""
    form: bytes
    """With `optional` and `is_open`, the arguments of an `Announcement`. The normal form is encoded."""
    optional: list[str]
    is_open: bool
    lease_ms: int  # see `Advertise.lease_ms`
    basis: bytes
    """If the source gets a merged filter: an encoded filter that it knows its readings to satisfy. Otherwise empty."""
    card: bytes  # the encoded details that describe the source to clients that list sources
    summarises: bool = False
    """Whether the source is sent the placed reports separately, so that their filters are no interest in it."""


class SourcesChanged(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=70, gc=False):
    """Changes of the sender's sources. A known id in `announced` has a new card."""

    announced: list[AnnouncedSource]
    withdrawn: dict[int, bool]
    """For each ended announcement, whether its source may stay silent until its lease is over."""


class SourcesWanted(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=71, gc=False):
    """What the sender's subscriptions want of the receiver's sources."""

    answers: dict[int, bytes]
    """An encoded filter for each announcement's id, or no bytes if nothing is wanted."""


class SyncInterest(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=72, gc=False):
    """Request InterestSynced as soon as the receiver's answers reflect all its subscriptions."""

    token: int


class InterestSynced(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=73, gc=False):
    """The reply to SyncInterest, and to all earlier ones."""

    token: int


class AskAwake(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=74, gc=False):
    """Request SourcesAwake as soon as the receiver knows of no sleeping source that a subscription wants."""

    token: int
    form: bytes  # the subscription's filter, as an encoded normal form
    client_id: str  # the subscriber
    timeout_ms: int
    """When the receiver may give up. 0 cancels the earlier request with this token."""


class SourcesAwake(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=75, gc=False):
    """The reply to AskAwake."""

    token: int


AboutInterest = SourcesChanged | SourcesWanted | SyncInterest | InterestSynced | AskAwake | SourcesAwake
