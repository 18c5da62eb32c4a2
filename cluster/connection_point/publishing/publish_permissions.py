"""Applies a user's permission to what it publishes, before it goes into the cluster.

A refused publication keeps its place: its payload becomes a single byte that no publication begins with, so that all
matchers reject it, in its order, and all counts stay right. The client is told the reason that is kept here.

A publication that is sent twice, as its publisher has connected again, is judged twice, and the permission may have
changed meanwhile. Then the first outcome stands, which the exit point remembers.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from cluster.errors import NotPermittedError
from cluster.wire import columns

REFUSED: Final = b"\xc1"
"""In place of a refused publication: the byte that msgpack never uses."""


@dataclass(slots=True)
class RefusedPublications:
    """The refused publications of one connection that are not acknowledged.

    reasons: by sequence.
    """

    reasons: dict[int, str] = field(default_factory=dict)

    def authorize(
        self, published: Callable[[bytes], bytes], first_sequence: int, lengths: bytes, payload: bytes
    ) -> tuple[bytes, bytes, int]:
        """Return the lengths and payload as others get them, and how many publications are refused.

        published: `Permission.published` of the user.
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
        """Return what the exit point says is rejected, with the reasons that are known here."""
        if not self.reasons:
            return rejected
        return [(sequence, self.reasons.get(sequence, reason)) for sequence, reason in rejected]

    def release(self, upto: int) -> None:
        """Forget those up to a sequence, as the client has been told."""
        if self.reasons:
            self.reasons = {sequence: reason for sequence, reason in self.reasons.items() if sequence > upto}
