"""Applies a user's permission to its publications before they enter the cluster.

A refused publication keeps its sequence number. Its payload is replaced by one invalid byte, so the matchers reject it
in order and all counters stay consistent. The reason is stored here and sent to the client with the acknowledgement.

A publication resent after a reconnect is authorised again, possibly under a changed permission. The exit point
remembers the first outcome, which stays in effect.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from cluster.errors import NotPermittedError
from cluster.wire import columns

REFUSED: Final = b"\xc1"
"""The payload that replaces a refused publication: the one byte that msgpack never uses."""


@dataclass(slots=True)
class RefusedPublications:
    """Stores why a connection's publications were refused, by sequence number, until they are acknowledged."""

    reasons: dict[int, str] = field(default_factory=dict)

    def authorize(
        self, published: Callable[[bytes], bytes], first_sequence: int, lengths: bytes, payload: bytes
    ) -> tuple[bytes, bytes, int]:
        """Apply a permission to a frame's publications. Return the new lengths and payload, and the number refused.

        Args:
            published: The user's `Permission.published`.
        """
        pieces = columns.cut(payload, columns.unpack(columns.UINT32, lengths))
        refused = 0
        for place, piece in enumerate(pieces):
            try:
                pieces[place] = published(piece)
            except NotPermittedError as error:
                pieces[place] = REFUSED
                self.reasons[first_sequence + place] = str(error)
                refused += 1
        return columns.pack(columns.UINT32, map(len, pieces)), b"".join(pieces), refused

    def with_reasons(self, rejected: list[tuple[int, str]]) -> list[tuple[int, str]]:
        """Replace the exit point's rejection reasons with the permission errors recorded here."""
        if not self.reasons:
            return rejected
        return [(sequence, self.reasons.get(sequence, reason)) for sequence, reason in rejected]

    def release(self, upto: int) -> None:
        """Drop the reasons up to an acknowledged sequence."""
        if self.reasons:
            self.reasons = {sequence: reason for sequence, reason in self.reasons.items() if sequence > upto}
