"""Answers the connection points' requests for a cut of the matched output (`cluster/messages/past.py`).

A *cut* is a consistent set of offsets in the exit points' logs. To take its part, an exit point sends a barrier through
each matcher, releases all results that arrived before the barriers returned, and commits its log.

A cut needs one cluster view from start to end. Otherwise a publisher could move between two exit points while one has
answered and the other has not, and the cut would contain a publication without its predecessor. A view change or a
recovery therefore discards all requests, and the connection points repeat them.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from cluster.messages import (
    CONNECTION_POINT,
    MATCHER,
    Cut,
    CutBarrier,
    CutDone,
    CutOutput,
    Instruction,
    OutputCut,
    Peer,
    Send,
)
from cluster.view import View

Progress = Mapping[tuple[int, int], tuple[int, int]]
"""For each stream of results: (the next sequence number to release, the one after the last received)."""


@dataclass(slots=True)
class _PendingCut:
    request: Cut
    token: int  # identifies this cut in barriers and in OutputCut
    matchers: set[int]
    """The matchers that have not returned the barrier."""
    slots: tuple[int, ...]  # see `CutOutput.slots`; only the first exit point commits the logs of removed ones
    received: Progress | None = None
    """The streams' progress when the last barrier returned."""
    is_released: bool = False  # whether all of `received` is released, and the commit was requested


class Cuts:
    """The pending cuts of one exit point, at most one for each connection point."""

    def __init__(self, slot: int, progress: Callable[[], Progress]) -> None:
        self._slot = slot
        self._progress = progress
        self._token = 0
        self.pending: dict[int, _PendingCut] = {}  # by connection point

    def begin(self, connection_point: int, request: Cut, view: View) -> list[Instruction]:
        """Start a cut by sending a barrier to each matcher, unless the request is stale or already pending."""
        known = self.pending.get(connection_point)
        if request.epoch != view.epoch or (known is not None and known.request == request):
            return []
        self._token += 1
        slots = tuple(view.exit_points) if self._slot == min(view.exit_points) else ()
        self.pending[connection_point] = _PendingCut(request, self._token, set(view.matchers), slots)
        return [Send(Peer(MATCHER, slot), CutBarrier(self._token)) for slot in view.matchers]

    def returned(self, matcher: int, barrier: CutBarrier) -> list[Instruction]:
        """Record that all results which a matcher computed before a cut's request have arrived."""
        for cut in self.pending.values():
            if cut.token == barrier.token:
                cut.matchers.discard(matcher)
        return self.step()

    def step(self) -> list[Instruction]:
        """Commit the output for the cuts whose results have all been released."""
        instructions: list[Instruction] = []
        for slot, cut in list(self.pending.items()):
            if cut.matchers or cut.is_released:
                continue
            progress = self._progress()
            if cut.received is None:
                cut.received = progress
            if all(progress[stream][0] >= end for stream, (_, end) in cut.received.items()):
                cut.is_released = True
                if cut.request.commits:
                    instructions.append(CutOutput(cut.token, cut.slots, cut.request.epoch))
                else:
                    del self.pending[slot]
                    done = CutDone(cut.request.epoch, cut.request.number, {})
                    instructions.append(Send(Peer(CONNECTION_POINT, slot), done))
        return instructions

    def committed(self, event: OutputCut) -> list[Instruction]:
        """Answer the cut whose rows are committed. After a failure, wait for the request to be repeated."""
        for slot, cut in self.pending.items():
            if cut.token == event.token:
                del self.pending[slot]
                if event.offsets is None:
                    break
                done = CutDone(cut.request.epoch, cut.request.number, event.offsets, event.is_partial, event.sealed_us)
                return [Send(Peer(CONNECTION_POINT, slot), done)]
        return []
