"""Waits until the notifications in flight to this connection point have arrived.

A *barrier* is a view change, usually one that changes no slice. When all exit points have ended the old epoch, every
notification that was in flight at its start has arrived. One barrier serves all connection points that wait for one.
"""

from collections.abc import Callable

from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.messages import COORDINATOR_PEER, ClientsMoved, Send
from cluster.view.routing import is_barrier


class Barrier:
    def __init__(self, membership: Membership, out: Output) -> None:
        self._membership = membership
        self._out = out
        self.waiting: list[Callable[[], None]] = []
        """The callbacks that wait for the next view change to begin and end."""
        self._flushing: list[Callable[[], None]] = []  # those that the running view change serves
        self._exit_points: tuple[int, ...] = ()  # from before that view change, including those that it removes
        self._ending_epoch = 0
        self._ended: set[int] = set()  # the exit points that have sent their last notification of that epoch
        self.departure = 0
        """The id of the coordinator's MoveClients request, for which a request for a barrier is a sign of progress."""
        self.is_requested = False

    def after(self, action: Callable[[], None]) -> None:
        """Call `action` once the notifications now in flight to here have arrived, unless a recovery comes first."""
        self.waiting.append(action)

    def request(self) -> None:
        """Ask the coordinator for a view change, if an action waits for one."""
        view = self._membership.next or self._membership.view
        if self.waiting and view is not None:
            self.is_requested = True
            self._out.append(Send(COORDINATOR_PEER, ClientsMoved(self.departure, view.epoch)))

    def begin(self) -> None:
        """Handle the start of a view change. If it is a barrier, it serves the actions that wait by now."""
        view, after = self._membership.view, self._membership.next
        self.is_requested = False  # the coordinator ignores a request that this view change has overtaken
        if view is not None and after is not None and is_barrier(view, after):
            self._exit_points = view.exit_points
            self._flushing, self.waiting = self._flushing + self.waiting, []

    def abort(self) -> None:
        self._flushing, self.waiting, self.is_requested = [], self._flushing + self.waiting, False

    def recover(self) -> None:
        self._flushing, self.waiting, self.is_requested = [], [], False

    def epoch_end(self, exit_point: int, epoch: int) -> None:
        """Record that an exit point has ended an epoch. The last one to do so completes the barrier."""
        if self._ending_epoch != epoch:
            self._ending_epoch, self._ended = epoch, set()
        self._ended.add(exit_point)
        if self._exit_points and self._ended.issuperset(self._exit_points):
            actions, self._flushing = self._flushing, []
            for action in actions:
                action()
