"""Where a session lives, as one connection point sees it. `migration/handover.py` has the protocol of a move.

    at the donor      HOME --offer--> OFFERED --cut--> CUTTING --store_cut--> CUT, and is then deleted
                      HOME <--stay--- OFFERED
    at the receiver   ARRIVING --take_over--> AWAITING_SOCKET --socket_settled--> UNCONFIRMED --confirm--> HOME

A session without a disk passes through CUTTING and UNCONFIRMED at once. A restart finds a durable session in HOME, CUT
or ARRIVING, and no other session at all.
"""

from enum import Enum, auto

from cluster.messages.handover import Match


class State(Enum):
    HOME = auto()
    """This connection point owns the session."""
    OFFERED = auto()
    """It still owns the session, but a receiver may have a copy of the subscriptions, which must stay the same."""
    CUTTING = auto()
    """The cut is being written. Only a crash can undo it, so the session accepts notifications until it is on disk."""
    CUT = auto()
    """The session's rules rest, and a durable one accepts nothing. The receiver may own it already."""
    ARRIVING = auto()
    """This is the receiver's copy. It buffers notifications, and sends none."""
    AWAITING_SOCKET = auto()
    """The cut has arrived, and the client's socket is on its way. A new login waits for that socket's last packets."""
    UNCONFIRMED = auto()
    """The session is here, but the coordinator may not know that. So it must not move on."""


class Residence:
    """The state of one session's move. Callers ask the questions below, and do not compare states."""

    __slots__ = ("handover", "peer", "shared_matches", "state")

    def __init__(self) -> None:
        self.state = State.HOME
        self.peer: int | None = None
        """The receiver's slot from OFFERED to CUT, and the donor's in ARRIVING. None if it has no part in the move."""
        self.handover = 0  # the donor's number for the move, in the same states
        self.shared_matches: list[Match] | None = None
        """What the shared subscriptions have received since the offer. None unless the session `is_leaving`."""

    @property
    def is_home(self) -> bool:
        """Whether no move is in progress, so that one may begin."""
        return self.state is State.HOME

    @property
    def is_leaving(self) -> bool:
        return self.state in (State.OFFERED, State.CUTTING, State.CUT)

    @property
    def is_cut(self) -> bool:
        """Whether the move can no longer be cancelled, so that logins and wills belong to the receiver."""
        return self.state in (State.CUTTING, State.CUT)

    @property
    def is_frozen(self) -> bool:
        """Whether the cut is final, so that the session's state must not advance."""
        return self.state is State.CUT

    @property
    def is_arriving(self) -> bool:
        return self.state is State.ARRIVING

    @property
    def awaits_socket(self) -> bool:
        return self.state is State.AWAITING_SOCKET

    @property
    def is_in_transit(self) -> bool:
        """Whether another connection point may own the session."""
        return self.is_cut or self.is_arriving

    @property
    def may_change(self) -> bool:
        """Whether the subscriptions may change. A copy at another connection point would miss that."""
        return not (self.is_leaving or self.is_arriving)

    @property
    def may_end(self) -> bool:
        """Whether the broker may end the session by itself. That cancels an offer."""
        return self.state in (State.HOME, State.OFFERED)

    def _become(self, state: State, *former: State) -> None:
        assert self.state in former, f"from {self.state.name} to {state.name}"
        self.state = state

    def offer(self, receiver: int | None, handover: int) -> None:
        self._become(State.OFFERED, State.HOME)
        self.peer, self.handover, self.shared_matches = receiver, handover, []

    def stay(self) -> None:
        self._become(State.HOME, State.OFFERED)
        self.peer, self.handover, self.shared_matches = None, 0, None

    def cut(self) -> None:
        self._become(State.CUTTING, State.OFFERED)

    def store_cut(self) -> None:
        self._become(State.CUT, State.CUTTING)

    def restore_cut(self, receiver: int, shared_matches: list[Match]) -> None:
        self._become(State.CUT, State.HOME)
        self.peer, self.shared_matches = receiver, shared_matches

    def arrive(self, donor: int | None, handover: int) -> None:
        """Become a copy, or record the offer that a copy belongs to."""
        self._become(State.ARRIVING, State.HOME, State.ARRIVING)
        self.peer, self.handover = donor, handover

    def take_over(self, *, awaits_socket: bool = False) -> None:
        self._become(State.AWAITING_SOCKET if awaits_socket else State.UNCONFIRMED, State.ARRIVING)
        self.peer, self.handover = None, 0

    def socket_settled(self) -> None:
        """Stop waiting for a socket, if the session does. It has arrived, or never will."""
        if self.awaits_socket:
            self.state = State.UNCONFIRMED

    def confirm(self) -> None:
        """End an arrival, if one is in progress. A restarted donor may ask for that again at any later time."""
        if self.state in (State.AWAITING_SOCKET, State.UNCONFIRMED):
            self.state = State.HOME
