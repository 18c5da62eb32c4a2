"""Tracks scaling operations and persists their history."""

from collections.abc import Sequence

from cluster.coordinator.records import State
from cluster.coordinator.shared import SharedState
from cluster.coordinator.stored_state import Operation, Step
from cluster.coordinator.target import Target, slots_of, target_of
from cluster.coordinator.transition import Transition
from cluster.messages import Log

HISTORY = 100
SPLIT, GROWTH, MERGE = "split", "growth", "merge"
"""The values of `Operation.placement`."""


class Operations:
    """The current scaling operation and the last HISTORY ones, oldest first.

    A running operation continues after a coordinator crash. Without one, the target is reset to the current view.
    """

    def __init__(self, shared: SharedState, history: Sequence[Operation]) -> None:
        self._shared = shared
        self.history = list(history)[-HISTORY:]
        self.present: Operation | None = None  # the latest operation, which may have ended
        self._of_step: Operation | None = None  # the operation to which the current view change belongs
        if shared.view is not None:
            self.present = next((one for one in self.history if one.state == "running"), None)
            if self.present is None:
                shared.stored.want(target_of(shared.view))

    @property
    def running(self) -> bool:
        return self.present is not None and self.present.state == "running"

    @property
    def is_idle(self) -> bool:
        """Whether a barrier can start. Nothing else may wait for this: reconnects can cause barriers without pause."""
        return self.is_settled and self._shared.transition is None

    @property
    def is_settled(self) -> bool:
        """Whether the cluster serves, and has no operation, repair, recovery or leaving slice to finish.

        This is also true during a *barrier*: a view change that only flushes the messages in flight.
        """
        shared = self._shared
        is_finishing = shared.stored.repair is not None or shared.stored.leaving
        return shared.state is State.SERVING and not self.changes_slices and not is_finishing

    @property
    def changes_slices(self) -> bool:
        """Whether an operation, a recovery or a view change runs. Barriers do not count."""
        step = self._shared.transition
        if step is not None and (step.before.members, step.before.owners) != (step.after.members, step.after.owners):
            return True
        return self.running or self._shared.recovery is not None

    @property
    def changes_placement(self) -> bool:
        """Whether the current operation is one by which `splitting.py` adapts the processes to the load."""
        return self.present is not None and self.present.placement is not None

    @property
    def spares_subscribers(self) -> bool:
        """Whether the current operation must fail rather than make a subscriber miss messages, as every merge must."""
        is_automatic = self.present is not None and self.present.cause is not None
        return self.changes_placement or (is_automatic and self._shared.spares_subscribers)

    def begin(
        self, wanted: Target, strategy: str, minimum: int, placement: str | None = None, cause: str | None = None
    ) -> Operation:
        """Start a scaling operation, superseding any running one.

        `minimum` is the smallest number of key groups that must move between matchers to reach `wanted`.
        """
        shared = self._shared
        stored = shared.stored
        stored.operation += 1
        self.end("merged", f"into operation {stored.operation}")
        stored.want(wanted)
        stored.strategy = strategy
        operation = self.present = Operation(stored.operation, wanted.slots, strategy, minimum, shared.now_ms)
        operation.former = slots_of(shared.current_view)
        operation.copies, operation.former_copies = len(wanted.grid), len(shared.current_view.serving)
        operation.placement, operation.cause = placement, cause
        self.history = [*self.history, operation][-HISTORY:]
        shared.persist(operation)
        return operation

    def end(self, state: str, reason: str | None = None) -> None:
        """End the running scaling operation, if any, as `done`, `aborted` or `merged` (superseded by the next)."""
        operation = self.present
        if operation is None or operation.state != "running":
            return
        operation.state = state
        operation.reason = reason
        operation.duration_ms = self._shared.now_ms - operation.started_ms
        self._shared.ledger.operation(state)
        self._shared.persist(operation)
        if operation.placement is not None:
            outcome = {"done": "is done", "aborted": f"was aborted: {reason}"}.get(state, "was superseded")
            self._shared.out.append(Log(f"the {operation.placement} (operation {operation.number}) {outcome}"))

    def attach_transition(self) -> None:
        """Note that the membership change now starting is a step of the running scaling operation, if any."""
        self._of_step = self.present if self.running else None

    def record_step(self, transition: Transition, *, committed: bool) -> bool:
        """Add a membership change to the history of its scaling operation. Return False if it belongs to none.

        Called when the view change commits, and again when it ends.
        """
        operation = self._of_step
        if operation is None:
            return False
        step = Step(
            transition.epoch,
            transition.groups,
            transition.entries,
            transition.bytes,
            dict(transition.times.spent_ms),
            "committed" if committed else "aborted",
        )
        if operation.steps and operation.steps[-1].epoch == step.epoch:
            operation.steps[-1] = step
        else:
            operation.steps.append(step)
            if committed:
                operation.groups_moved += transition.groups
                operation.entries += transition.entries
                operation.bytes += transition.bytes
        self._shared.persist(operation)
        return True

    def find(self, number: int) -> Operation | None:
        """Return the scaling operation with this number, or None if it is not in the history."""
        return next((one for one in reversed(self.history) if one.number == number), None)

    def with_duration(self, operation: Operation) -> Operation:
        """Update the operation's duration if it is still running, and return the operation."""
        if operation is self.present and operation.state == "running":
            operation.duration_ms = self._shared.now_ms - operation.started_ms
        return operation
