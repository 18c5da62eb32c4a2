"""Finds the queued notifications that are superseded under the policy latest_per_key(attribute).

For each such subscription and each value of its attribute, the newest notification holds a *claim*. The next
notification with the same value takes the claim over. A notification that has lost all its claims is superseded, so one
that matches two subscriptions stays queued until both have a newer one.

Numbers are compared by value (1 equals 1.0, but 2**53 + 1 differs from 2.0**53), and strings byte by byte. True differs
from 1. Null and a missing attribute are each a value of their own.

The claims on one value are stored as disjoint columns of subscription numbers. A claim therefore costs four bytes, even
for a client with ten thousand subscriptions.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import msgspec

from cluster.wire.columns import UINT32, pack, unpack

Key = tuple[str, Any]
"""An attribute name, and its value as normalised by `same_value`."""
Claims = list[tuple[Key, bytes]]
"""A notification's keys, each with the column of the numbers of the subscriptions that conflate by it."""

READERS_PER_CLIENT = 4
"""The maximum number of single-attribute decoders per client; further attributes need a full decode.

Building a decoder costs about 100 µs and 3 kB. It reads one of six attributes in 0.36 µs; a full decode takes 0.79 µs.
"""

_ABSENT = ("absent",)
_NULL = ("null",)
_BOOLS = {False: ("bool", False), True: ("bool", True)}
_decode = msgspec.msgpack.Decoder().decode


def same_value(value: Any) -> Any:
    """Normalise an attribute value, so that results are equal exactly if the values count as the same key."""
    if isinstance(value, str):
        return value.encode()  # bytes equal no number, and take no more memory than the encoded string
    if isinstance(value, bool):
        return _BOOLS[value]
    if value is None:
        return _NULL
    return _ABSENT if value is msgspec.UNSET else value


@lru_cache(maxsize=256)
def reader_of(attribute: str) -> Callable[[bytes], Any]:
    """Return a function that decodes one attribute from a publication's payload, or returns UNSET if it is missing.

    The function skips the other attributes without creating objects. If the name occurs twice, the last value wins.
    """
    try:
        kind = msgspec.defstruct("Read", [("value", Any, msgspec.UNSET)], rename={"value": attribute}, gc=False)
    except ValueError:  # a name with quotes, backslashes or control characters
        return lambda publication: _decode(publication).get(attribute, msgspec.UNSET)
    decode = msgspec.msgpack.Decoder(kind).decode
    return lambda publication: decode(publication).value  # type: ignore[attr-defined]


class KeyAttributes:
    """The attributes that one client's subscriptions name in latest_per_key(attribute)."""

    def __init__(self) -> None:
        self._of: dict[int, str] = {}  # the attribute, by subscription number
        self._readers: dict[str, Callable[[bytes], Any]] = {}

    def set(self, number: int, attribute: str | None) -> None:
        """Set the attribute that a subscription conflates by; None if its policy is not latest_per_key."""
        if attribute is None:
            self._of.pop(number, None)
            return
        self._of[number] = attribute
        if len(self._readers) < READERS_PER_CLIENT and attribute not in self._readers:
            self._readers[attribute] = reader_of(attribute)

    def keep(self, live: Callable[[int], bool]) -> None:
        """Remove the entries of closed subscriptions."""
        self._of = {number: attribute for number, attribute in self._of.items() if live(number)}
        used = set(self._of.values())
        self._readers = {attribute: reader for attribute, reader in self._readers.items() if attribute in used}

    def claims(self, numbers: bytes, publication: bytes) -> Claims:
        """Return a notification's conflation keys, given its matching subscriptions and its payload."""
        groups: dict[str, list[int]] = {}
        for number in unpack(UINT32, numbers):
            attribute = self._of.get(number)
            if attribute is not None:
                groups.setdefault(attribute, []).append(number)
        if all(attribute in self._readers for attribute in groups):
            values = {attribute: self._readers[attribute](publication) for attribute in groups}
        else:
            decoded = _decode(publication)
            values = {attribute: decoded.get(attribute, msgspec.UNSET) for attribute in groups}
        return [((name, same_value(values[name])), pack(UINT32, group)) for name, group in groups.items()]


@dataclass(slots=True)
class _Claim:
    numbers: bytes  # the subscriptions for which `item` is the newest notification
    item: int


class Newest:
    """Tracks which queued notification (item) is the newest for each subscription and attribute value.

    Each operation is linear in the item's claims and in the existing claims on the same values.
    """

    def __init__(self) -> None:
        self._claims: dict[Key, list[_Claim]] = {}
        self._keys: dict[int, list[Key]] = {}  # item -> the distinct keys on which it still holds claims

    def outdate(self, claims: Claims) -> list[int]:
        """Mark the queued notifications with these conflation keys as superseded.

        Returns those that no subscription needs any more.
        """
        outdated = []
        for key, numbers in claims:
            before = self._claims.get(key)
            if before is None:
                continue
            left = []
            for claim in before:
                if claim.numbers != numbers:
                    lost = set(unpack(UINT32, numbers))
                    rest = [number for number in unpack(UINT32, claim.numbers) if number not in lost]
                    if rest:
                        left.append(_Claim(pack(UINT32, rest), claim.item))
                        continue
                keys = self._keys[claim.item]
                keys.remove(key)
                if not keys:
                    del self._keys[claim.item]
                    outdated.append(claim.item)
            if left:
                self._claims[key] = left
            else:
                del self._claims[key]
        return outdated

    def add(self, item: int, claims: Claims) -> None:
        """Record a notification as the newest for these keys. Call `outdate` with the same `claims` first."""
        self._keys[item] = [key for key, _ in claims]
        for key, numbers in claims:
            self._claims.setdefault(key, []).append(_Claim(numbers, item))

    def remove(self, item: int) -> None:
        """Stop tracking a notification that has left the queue."""
        for key in self._keys.pop(item, ()):
            left = [claim for claim in self._claims[key] if claim.item != item]
            if left:
                self._claims[key] = left
            else:
                del self._claims[key]

    def clear(self) -> None:
        self._claims.clear()
        self._keys.clear()
