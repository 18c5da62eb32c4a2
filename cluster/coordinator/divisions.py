"""Spreads the keys of divided conditions over the connection points, each to its home (`rules/bucket_homes.py`).

Keys are hashed to buckets. A divided condition runs as several *parts*, each with a bitmask of the buckets it owns.
The coordinator only proposes a division, and repeats the proposal until the condition's list of parts has changed. The
connection point that gives keys away decides, and reports what it has done (`connection_point/migration/divisions.py`).
So a proposal needs no persistence, except that its part number must never be used again.
"""

from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from cluster.conditions.parts import part_id
from cluster.coordinator.shared import SharedState
from cluster.helpers.deadlines import Deadline
from cluster.messages import CONNECTION_POINT, Definition, Peer, Send
from cluster.messages.conditions import DividePart, Part, PartReport
from cluster.rules.bucket_homes import bucket_homes
from cluster.rules.keys import ALL_BUCKETS

PROPOSE_AGAIN_MS = 250
AT_ONCE = 8
"""Maximum number of conditions that are divided at the same time."""


def next_division(parts: Sequence[Part], homes: Mapping[int, int], slots: Sequence[int]) -> tuple[int, int, int] | None:
    """Return (part, buckets to give away, receiving slot), or None if every bucket is at its home.

    `homes` has the slot of each part, by number.
    """
    wanted = dict.fromkeys(slots, 0)
    for bucket, slot in enumerate(bucket_homes(slots)):
        wanted[slot] |= 1 << bucket
    away = [one for one in parts if one.buckets & ~wanted.get(homes[one.number], 0)]
    moves = [
        (one.number, one.buckets & wanted[slot], slot) for one in away for slot in slots if slot != homes[one.number]
    ]
    return max(moves, key=lambda move: move[1].bit_count(), default=None)


def parts_after(parts: tuple[Part, ...], report: PartReport) -> tuple[Part, ...]:
    """Return a condition's parts after a report. A repeated report changes nothing."""
    part = report.part
    if report.event == "large":  # the condition has enough keys to be divided
        return parts or (Part(0, ALL_BUCKETS),)
    # "given": the part `part.donor` has handed buckets to the new part. A repeated report finds them gone already.
    if report.event == "given" and any(one.number == part.donor and one.buckets & part.buckets for one in parts):
        return (*(replace(one, buckets=one.buckets & ~part.buckets) for one in parts), part)
    if report.event == "published":  # the new part no longer waits for its donor, which is dropped if it is empty
        parts = tuple(Part(one.number, one.buckets) if one.number == part.number else one for one in parts)
        return tuple(one for one in parts if one.buckets or any(other.donor == one.number for other in parts))
    return parts


class DivisionPlanner:
    """Proposes the next division of each condition that has buckets away from their homes.

    Args:
        new_number: Returns a part number that has never been used, and persists that.
    """

    def __init__(self, shared: SharedState, new_number: Callable[[], int]) -> None:
        self._shared = shared
        self._new_number = new_number
        self._proposed: dict[int, DividePart] = {}
        """The current proposals, by `Definition.generation`."""
        self._due_ms = 0

    def propose(self) -> None:
        """Send the proposals that are due. The cluster must be settled, and know where all sessions are."""
        shared = self._shared
        if shared.now_ms < self._due_ms:
            return
        self._due_ms = shared.now_ms + PROPOSE_AGAIN_MS
        former, self._proposed = self._proposed, {}
        for condition in shared.stored.conditions.values():
            homes = self._homes(condition) if len(self._proposed) < AT_ONCE else None
            division = homes and next_division(condition.parts, homes, shared.current_view.connection_points)
            if not homes or not division:
                continue
            proposal = former.get(condition.generation)
            if proposal is None or (proposal.donor, proposal.buckets, proposal.slot) != division:
                proposal = DividePart(condition.name, condition.generation, self._new_number(), *division)
            self._proposed[condition.generation] = proposal
            shared.out.append(Send(Peer(CONNECTION_POINT, homes[proposal.donor]), proposal))

    def deadline_ms(self) -> Deadline:
        return self._due_ms

    def has_work(self) -> bool:
        slots = self._shared.current_view.connection_points
        divided = ((one.parts, self._homes(one)) for one in self._shared.stored.conditions.values() if one.parts)
        return any(homes is None or next_division(parts, homes, slots) for parts, homes in divided)

    def _homes(self, definition: Definition) -> dict[int, int] | None:
        """Return the slot of each part, or None while a part is new or migrating."""
        homes = {}
        for part in definition.parts:
            slots = self._shared.sessions.stored_at(part_id(definition.name, part.number))
            if len(slots) != 1 or part.donor is not None:
                return None
            homes[part.number] = slots[0]
        return homes
