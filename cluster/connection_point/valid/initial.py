"""How a new subscription gets the publications that are valid when it is opened: each once, and before the live ones.

When the matchers hold the subscription, its connection point asks all connection points, itself included. What was
accepted before that is in an answer, what is accepted later is matched live, so there is no gap. The answers come in
pieces, in the order of (publisher, instance, sequence), and are merged here. So at any time everything up to one key,
`upto`, has been given. When the view changes, all connection points are asked again from that key on: one that has left
has handed its publications to another.

    waiting      the matchers have not confirmed the subscription
    asking       pieces come, and are given as the client has credit
    over         all connection points have sent their last piece, and everything is given

Replacing keys (`replacing.py`): while a publication replaces an older one, both may be found, in either order. An older
one is not given after a newer one. That is remembered only of publications whose older ones may have been there when
this was asked: the others, and nearly all are, have replaced everything before.

Doubles: a publication may be in an answer and also be matched live. If it has come live first, it waits behind the
initial ones; then everything of its publisher from there on comes live and is not given. If it is given first and is
not settled, it may still come live, and is left out then (`admits`). A settled one can't come live any more.

For a durable session all this survives a crash. What was given is in the session's queue on disk, with `upto` and the
list of those that may still come live; what has come live waits in the same queue (`durable/`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

import numpy as np

from cluster.connection_point.delivery.queue.chunk import Chunk
from cluster.connection_point.valid.valid import Key
from cluster.messages import ValidPublication
from cluster.wire import columns
from cluster.wire.frames import NotifyValid

Origin = tuple[str, int]
"""A publisher and its instance: one run of its program."""


@dataclass(slots=True)
class PartialAnswer:
    """What one connection point has answered. after: the key up to which it has. query: the number of its question that
    is open, asked at `asked_ms`."""

    after: Key | None
    buffer: deque[ValidPublication] = field(default_factory=deque)
    ended: bool = False
    query: int | None = None


class Initial:
    """What one new subscription is given. number: the client's for it; normal_form: of its filter."""

    def __init__(self, number: int, normal_form: bytes) -> None:
        self.number = number
        self.normal_form = normal_form
        self.upto: Key | None = None
        self.asking = False
        self.live_has_gaps = False
        """After a change of context: what follows a live publication may have been matched with the old values."""
        self.parts: dict[int, PartialAnswer] = {}
        self._ended = False
        self._live_from: dict[Origin, int] = {}
        self._given: dict[Origin, set[int]] = {}
        self._floors: dict[int, int] = {}
        self._newest: dict[str, int] = {}  # replacing key -> version of a given publication

    def ask(self, slots: Iterable[int], floors: Mapping[int, int] = MappingProxyType({})) -> None:
        """Begin to ask these connection points, at least one, for what lies behind `upto`.

        floors: by slot, the version below which a publication there has replaced all older ones already.
        """
        self.asking = True
        self._floors = dict(floors)
        self.parts = {slot: PartialAnswer(self.upto) for slot in slots}
        assert self.parts, "nobody to ask"

    def due(self) -> list[tuple[int, PartialAnswer]]:
        """Return the connection points that are to be asked for their next piece."""
        return [
            (slot, part)
            for slot, part in self.parts.items()
            if not part.buffer and not part.ended and part.query is None
        ]

    def queries(self) -> list[int]:
        """Return the numbers of the questions underway."""
        return [part.query for part in self.parts.values() if part.query is not None]

    def found(self, slot: int, publications: list[ValidPublication], upto: Key | None, *, ended: bool) -> None:
        """Take a piece that a connection point has sent."""
        part = self.parts[slot]
        part.query = None
        part.buffer.extend(publications)
        part.after = upto
        part.ended = ended

    @property
    def over(self) -> bool:
        """Whether everything is given."""
        return self.asking and all(part.ended and not part.buffer for part in self.parts.values())

    def take(
        self, most: int, most_bytes: int, wanted: Callable[[ValidPublication], bool] | None = None
    ) -> tuple[list[ValidPublication], list[ValidPublication]]:
        """Return what is to be given now, and what is passed over because it comes live.

        wanted: asked last of each publication; one that it refuses is not given, and may still come live.
        """
        chosen: list[ValidPublication] = []
        passed: list[ValidPublication] = []
        parts = self.parts.values()
        while len(chosen) < most and most_bytes > 0:
            heads = [part.buffer[0] for part in parts if part.buffer]
            if not heads or any(not part.buffer and not part.ended for part in parts):
                break
            first = min(heads, key=_key)
            key = _key(first)
            contested = False  # an older one with its replacing key may have been found as well
            for slot, part in self.parts.items():
                if part.buffer and _key(part.buffer[0]) == key:
                    contested = contested or part.buffer[0].version >= self._floors.get(slot, 0)
                    # The publisher has sent it to both, or one hands over to the other.
                    other = part.buffer.popleft()
                    if other.settled and not first.settled:
                        first = other
            self.upto = key
            if first.key:
                if first.version < self._newest.get(first.key, 0):
                    continue
                if contested:
                    self._newest[first.key] = first.version
            if not self.live_has_gaps and self._live_from.get(key[:2], key[2] + 1) <= key[2]:
                passed.append(first)
                continue
            if wanted is not None and not wanted(first):
                continue
            if not first.settled:
                self._given.setdefault(key[:2], set()).add(key[2])
            chosen.append(first)
            most_bytes -= len(first.payload) + len(first.publisher) + 24
        return chosen, passed

    # A later incarnation -------------------------------------------------------------------------------------------

    @property
    def live_from(self) -> dict[Origin, int]:
        """Of each publisher the first publication that has come live; for `came_live`."""
        return self._live_from

    def given(self) -> list[tuple[str, int, list[int]]]:
        """Return (publisher, instance, sequences) of what was given and may still come live; for `resume`."""
        return [(*origin, sorted(sequences)) for origin, sequences in self._given.items()]

    def resume(self, given: Iterable[tuple[str, int, list[int]]]) -> None:
        """Restore what an earlier incarnation had given. The caller sets `upto` and calls `came_live` for the rest."""
        for publisher, instance, sequences in given:
            self._given[publisher, instance] = set(sequences)

    def came_live(self, origin: Origin, sequence: int) -> None:
        """Take note of what had come live to an earlier incarnation; to be called in each publisher's order."""
        self._live_from.setdefault(origin, sequence)

    def end(self) -> None:
        """Take note that an earlier incarnation had given everything."""
        self.asking = self._ended = True
        self.parts = {}

    # Live notifications --------------------------------------------------------------------------------------------

    def admits(self, origin: Origin, sequence: int) -> bool:
        """Tell whether a live notification of the subscription is to go on; they come in each publisher's order."""
        given = self._given.get(origin)
        if given is not None and sequence in given:
            return False
        if not self._ended:  # not `over`: until the caller has seen that, a new view may have everyone asked again
            self._live_from.setdefault(origin, sequence)
        return True

    def prune(self, came: Any) -> bool:
        """Forget what can't come any more, as something later of its publisher came; tell whether anything is left.

        Called once everything is given, and no connection point is asked again.
        came: origin -> the last sequence that came live to this connection point.
        """
        self._ended = True
        for origin in list(self._given):
            last = came(origin)
            left = {sequence for sequence in self._given[origin] if sequence > last}
            if left:
                self._given[origin] = left
            else:
                del self._given[origin]
        return bool(self._given)


def _key(publication: ValidPublication) -> Key:
    return publication.publisher, publication.instance, publication.sequence


def admitted(chunk: Chunk, initials: dict[int, Initial]) -> Chunk:
    """Return the live notifications without the hits that were given as initial ones."""
    runs = columns.unpack(columns.UINT32, chunk.run)
    sequences = columns.unpack(columns.UINT64, chunk.sequence)
    matches = columns.unpack(columns.UINT32, chunk.matches)
    numbers = columns.unpack(columns.UINT32, chunk.numbers)
    kept = np.ones(len(numbers), np.bool_)
    place = 0
    for run, sequence, count in zip(runs, sequences, matches, strict=True):
        origin = chunk.runs[run][:2]
        for hit in range(place, place + count):
            initial = initials.get(numbers[hit])
            if initial is not None and not initial.admits(origin, sequence):
                kept[hit] = False
        place += count
    return chunk.with_hits(kept)


def frame_of(number: int, publications: list[ValidPublication], *, last: bool) -> NotifyValid:
    """Return the publications as the client gets them."""
    runs: dict[tuple[str, int, int], int] = {}
    run = [runs.setdefault((one.publisher, one.instance, one.time_us), len(runs)) for one in publications]
    return NotifyValid(
        number,
        last,
        list(runs),
        columns.pack(columns.UINT32, run),
        columns.pack(columns.UINT64, [one.sequence for one in publications]),
        columns.pack(columns.UINT32, [len(one.payload) for one in publications]),
        b"".join([one.payload for one in publications]),
    )
