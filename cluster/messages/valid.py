"""Questions and answers between connection points about publications that stay valid for a while.

They travel in a Relay. A question is sent again until its answer comes, so either may come twice.
"""

from __future__ import annotations

import msgspec


class ValidPublication(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A publication and how long it stays valid.

    left_ms:  so many milliseconds more; None until its publisher withdraws it.
    until_us: the same as a time, microseconds since 1970, for what is kept on disk.
    settled:  it is acknowledged, as are all before it of this publisher: none of their notifications is on its way.
    key:      what it replaces others under, "" for nothing; the one with the higher version is the newer one.
    """

    publisher: str
    instance: int
    sequence: int
    time_us: int
    until_us: int | None
    left_ms: int | None
    settled: bool
    payload: bytes
    key: str = ""
    version: int = 0


class FindValid(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=1, gc=False):
    """Which of your valid publications match this filter? Only those that sort behind `after`, to continue an answer.

    query: the sender's number of the question; the answer repeats it. after: (publisher, instance, sequence).
    """

    query: int
    after: tuple[str, int, int] | None
    normal_form: bytes


class FoundValid(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=2, gc=False):
    """The answer to FindValid: the matching publications behind `after`, in order.

    upto: how far was searched. ended: whether that was everything; if not, the next question continues there.
    floor: of the publications at the sender that have a key, those with a lower version have replaced all older ones.
    """

    query: int
    publications: list[ValidPublication]
    upto: tuple[str, int, int] | None
    ended: bool
    floor: int = 0


class WithdrawValid(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=3, gc=False):
    """The publisher withdraws this sequence: it is not valid any more.

    instances: those of the publisher's that are meant, None for all.
    """

    query: int
    publisher: str
    instances: list[int] | None
    sequence: int


class WithdrawnValid(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=4, gc=False):
    """The answer to WithdrawValid: the publication is not valid at the sender, and cannot become valid there again.

    instances: those that were asked about, or all that the sender knew.
    """

    query: int
    instances: list[int]


class TakeValid(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=5, gc=False):
    """The sender is to leave the cluster, and asks the receiver to keep these publications from now on."""

    query: int
    publications: list[ValidPublication]


class TakenValid(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=6, gc=False):
    """The answer to TakeValid. taken: whether it keeps them; false if it is to leave itself."""

    query: int
    taken: bool


class KeyHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The publication that is valid under a key. payload: empty if it was not asked for."""

    version: int
    publisher: str
    instance: int
    sequence: int
    payload: bytes = b""


class FindKeys(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=15, gc=False):
    """Which of your valid publications have these keys? payloads: whether they are wanted as well.

    places: for each key, (publisher, instance, sequence) of what the sender claims it for; empty for a handover.
    """

    query: int
    keys: list[str]
    payloads: bool
    places: list[tuple[str, int, int]] = []


class FoundKeys(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=16, gc=False):
    """The answer to FindKeys, with the keys that have one. version: at least the highest that the sender knows.

    contested: the keys under which the sender has an incomplete claim for a later publication of the same publisher.
    """

    query: int
    version: int
    holders: list[tuple[str, KeyHolder]]
    contested: list[str] = []


class ReplaceValid(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=17, gc=False):
    """Forget what is valid under these keys and has a lower version.

    claims: (key, version, publisher, instance, sequence), the last three of what replaces it; ("", 0, 0) for nothing.
    """

    query: int
    claims: list[tuple[str, int, str, int, int]]


class ReplacedValid(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=18, gc=False):
    """The answer to ReplaceValid: done, but for these keys, where something with a higher version is valid."""

    query: int
    higher: list[tuple[str, KeyHolder]]


AboutValid = (
    FindValid
    | FoundValid
    | WithdrawValid
    | WithdrawnValid
    | TakeValid
    | TakenValid
    | FindKeys
    | FoundKeys
    | ReplaceValid
    | ReplacedValid
)
