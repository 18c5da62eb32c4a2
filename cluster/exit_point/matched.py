"""Builds and decodes the records of the matched output, the on-disk log of publications and their matches.

A record stores the matchers' results for one batch unchanged, so writing it needs no work per publication. `rows_of`
decodes a record into rows.
"""

import sys
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import msgspec
import numpy as np

from cluster.helpers import fast_paths
from cluster.messages.ids import SUBSCRIPTION_BITS
from cluster.messages.matched import Matched, MatchedRun, MatcherHits
from cluster.messages.publications import Result
from cluster.wire.columns import U32, UINT32, UINT64, cut, unpack
from cluster.wire.content import (
    ABOUT_HEADS,
    ATTRIBUTES_ONLY,
    CONTENT,
    CONTINUED,
    UNSTORED,
    Content,
    content_attributes,
    mark_text,
    take_content,
)
from cluster.wire.results import PER_SEPARATOR, PUBLISHER_PREFIX, SCOPE_ATTRIBUTE
from cluster.wire.split import READINGS

FEW = 64
"""The number of values up to which plain Python is as fast as numpy, given numpy's fixed overhead."""


type Value = bool | int | float | str | None

_QOS = ("0", "1", "2")  # how a content begins
_WITHOUT_PROPERTIES = frozenset(qos + flags for qos in _QOS for flags in "@ABC")  # how a content without any begins
_decode = msgspec.msgpack.Decoder(dict[str, bool | int | float | str | None]).decode


def stored_attributes(publication: bytes, with_payload: bool = False) -> dict[str, Value]:
    """Decode a publication into the attributes of its row. The raw MQTT content stays only `with_payload`.

    A condition's result keeps `PER_ATTRIBUTE`, without which a replay could not grant access to it by key.
    `wire/content.py` describes the content attributes, and the marks that take their place.
    """
    attributes = _decode(publication)
    text, message = attributes.get(CONTENT), attributes.pop(READINGS, None)  # see `originals.py`
    if type(text) is not str or not text.startswith(_QOS):
        if SCOPE_ATTRIBUTE in attributes and str(text).startswith(PER_SEPARATOR):
            return attributes  # a condition's result, in which the same attribute lists the key's attributes
        # Any other value is no content. It must go, or a publisher could forge a mark, and end other clients' replays.
        if CONTENT in attributes:
            _drop_content(attributes)
        return {CONTENT: ATTRIBUTES_ONLY, **attributes} if "topic" in attributes else attributes
    if with_payload:
        # A name may be written with escapes, so any content with properties could have a forged split message.
        if message is None and CONTINUED not in attributes and text[:2] in _WITHOUT_PROPERTIES:
            return attributes
        # Readers hide one attribute, so the pieces are joined. An expiry would make a replay skip the message.
        if (content := take_content(attributes)) is None:
            return {CONTENT: ATTRIBUTES_ONLY, **attributes}
        split_message = msgspec.json.decode(message) if type(message) is str else None
        content = msgspec.structs.replace(content, expires_s=None, split_message=split_message)
        return {**content_attributes(content, sys.maxsize), **attributes}
    if text.startswith(ABOUT_HEADS, 1):  # a will or a message on a side topic keeps its mark (`About`)
        mark = mark_text((take_content(attributes) or Content()).about)
        return {CONTENT: mark, **attributes}
    _drop_content(attributes)
    return attributes if type(attributes.get("topic")) is str else {CONTENT: UNSTORED, **attributes}


def _drop_content(attributes: dict[str, Value]) -> None:
    del attributes[CONTENT]
    if CONTINUED in attributes:
        number = 1
        while attributes.pop(f"{CONTENT}{number}", None) is not None:
            number += 1


def lacks_payload(publisher: str, row: Mapping[str, Value]) -> bool:
    """Return whether a row's message had a payload that is not stored. `output.payloads.lack_payloads` is its twin."""
    if publisher.startswith(PUBLISHER_PREFIX):  # the broker's own publications repeat the topics of readings
        return False
    return str(row[CONTENT]).startswith(UNSTORED) if CONTENT in row else type(row.get("topic")) is str


type HitColumns = Result | MatcherHits
"""One matcher's matches for a batch, as packed arrays: from its message, or from the matched output."""


Found = dict[int, tuple[bytes, dict[int, bytes]]]
"""For each matched publication, by batch position: (payload, matching subscription numbers by client)."""


def merge(answers: Sequence[HitColumns]) -> Found:
    """Merge the matchers' matches by publication. The keys are in batch order only if there is one matcher."""
    merged: Found = {}
    for answer in answers:
        if not answer.matched:
            continue
        clients = unpack(UINT64, answer.clients)
        matches = unpack(UINT32, answer.matches)
        at = offset = 0  # the index into `clients`, and the byte offset into `answer.numbers`
        for place, count, payload in zip(
            unpack(UINT32, answer.matched),
            unpack(UINT32, answer.notifications),
            cut(answer.payload, unpack(UINT32, answer.lengths)),
            strict=True,
        ):
            if fast_paths.ENABLED and count == 1 and place not in merged:
                # Fast path for the common case of a single client.
                stop = offset + 4 * matches[at]
                merged[place] = payload, {clients[at]: answer.numbers[offset:stop]}
                at, offset = at + 1, stop
                continue
            _, by_client = merged.setdefault(place, (payload, {}))
            for client, size in zip(clients[at : at + count], matches[at : at + count], strict=True):
                stop = offset + 4 * size
                numbers = answer.numbers[offset:stop]
                offset = stop
                earlier = by_client.get(client)
                by_client[client] = numbers if earlier is None else earlier + numbers
            at += count
    return merged


def matched_places(answers: Iterable[HitColumns]) -> set[int]:
    """Return the batch positions of the publications in these results."""
    return set().union(*[unpack(UINT32, answer.matched) for answer in answers])


def hits_of(answers: Iterable[HitColumns]) -> list[MatcherHits]:
    """Return the match data of the matchers' results that contain any publication, for storing on disk."""
    return [
        MatcherHits(one.matched, one.notifications, one.clients, one.matches, one.numbers, one.lengths, one.payload)
        for one in answers
        if one.matched
    ]


class MatchedRow(NamedTuple):
    """One publication with its encoded attributes, and each client's matching subscription numbers as uint32."""

    run: MatchedRun
    sequence: int
    payload: bytes
    clients: dict[int, bytes]

    def subscriptions(self) -> array[int]:
        """Return the cluster-wide ids of the matching subscriptions, sorted, as int64."""
        if sum(map(len, self.clients.values())) > 4 * FEW:
            whole = np.concatenate(
                [
                    np.frombuffer(numbers, U32).astype(np.int64) | client << SUBSCRIPTION_BITS
                    for client, numbers in self.clients.items()
                ]
            )
            whole.sort()
            return array("q", whole.tobytes())
        ids = [
            client << SUBSCRIPTION_BITS | number
            for client, numbers in self.clients.items()
            for number in unpack(UINT32, numbers)
        ]
        if len(ids) > 1:
            ids.sort()
        return array("q", ids)


def owed_part(matched: Matched, queues: frozenset[int]) -> Matched:
    """Return the record with only the rows of the runs that one of the subscriptions `queues` matched."""
    rows = list(rows_of(matched)) if queues else []
    owed = {row.run for row in rows if not queues.isdisjoint(row.subscriptions())}
    runs = [run if run in owed else msgspec.structs.replace(run, skipped=run.count, since=0) for run in matched.runs]
    return Matched(matched.epoch, sum(row.run in owed for row in rows), runs, matched.hits)


def rows_of(matched: Matched) -> Iterator[MatchedRow]:
    """Yield one row per publication in a record of the matched output, in publication order."""
    found = merge(matched.hits)
    runs = iter(matched.runs)
    run = next(runs)
    first = 0
    for place in sorted(found) if len(matched.hits) > 1 else found:
        while place >= first + run.count:
            first += run.count
            run = next(runs)
        if place - first >= run.skipped:
            yield MatchedRow(run, run.first_sequence + place - first, *found[place])
