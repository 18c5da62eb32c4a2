"""Where a will is, from its CONNECT until it is published or discarded. `wills.py` makes every transition.

    CONNECTING --> CONNECTED --the connection is lost------------> DELAYED, if the session is persistent --> DUE
                             --the broker ends it, or crashes----> HELD ---------------------------------> DUE
                             --a clean session's socket leaves---> LEAVING --no `taken`--> HELD
    DUE --> PUBLISHING --> ENDED. A DISCONNECT, a newer login or the end of its user leads to ENDED at once.
    A persistent session's HELD will is DELAYED when its hold ends, and CONNECTED when its moved socket arrives.

A will is on disk before its CONNACK, and until it has ENDED. A persistent session stores its will (`MqttState`) until
that is DUE. Any other will is a note (`notes.py`). The exception is a clean session that logs in while the disk is full
or the store is unreachable: the coordinator has a copy until its note is written (`will_copies.py`). A restart finds a
will DUE or HELD.

A will has one publication id, at every connection point and on every attempt, so subscribers get it once.

**A move** (`migration/handover.py`) always leaves the will on at least one disk, or else with the coordinator:

    moment                         clean session: donor    receiver     persistent session: donor    receiver
    ----------------------------   --------------------    ---------    -------------------------    ---------------
    before the cut                 CONNECTED               -            CONNECTED                    -
    the socket is on its way       LEAVING                 -            HELD, in the stored cut      HELD, once it has
                                                                                                     the cut
    the socket has arrived         LEAVING                 CONNECTED    the same                     CONNECTED
    `taken`, after that is stored  ENDED                   CONNECTED    ENDED                        CONNECTED

A socket that cannot be passed is closed, and its will is HELD. That of a clean session stays at the donor, which waits
for it before it leaves. That of a persistent session travels in the cut, as does a DELAYED one, and is never published
from a cut. If the donor of a clean session crashes or gets no `taken`, its copy is HELD. The receiver may have a copy
too, and `Wills.claims` decides which one remains.
"""

from dataclasses import dataclass
from enum import Enum, auto

from cluster.connection_point.notes import PublicationId, WillNote
from cluster.connection_point.state.records import Session
from cluster.messages.sessions import LoginNotice
from cluster.users.gate import LoggedIn


class State(Enum):
    CONNECTING = auto()
    """The login is pending. If it is abandoned, the will is discarded, and the device's older will remains."""
    CONNECTED = auto()
    LEAVING = auto()
    """This is the donor's copy. It is kept until the receiver has stored its own."""
    DELAYED = auto()
    """The will of an offline persistent session waits for its will delay, or for the session's end [3.1.2-8]."""
    HELD = auto()
    """The will waits for the device to reconnect (`will_holds.py`), or for its will delay if that is longer."""
    DUE = auto()
    """The will waits until the cluster serves, and no connection point knows of a return (`will_watch.py`)."""
    PUBLISHING = auto()
    ENDED = auto()


_FOLLOWS = {
    State.CONNECTED: {State.CONNECTING, State.HELD},
    State.LEAVING: {State.CONNECTED},
    State.DELAYED: {State.CONNECTED, State.DELAYED, State.HELD},
    State.HELD: {State.CONNECTED, State.LEAVING, State.DELAYED, State.HELD},
    State.DUE: {State.CONNECTED, State.DELAYED, State.HELD},
    State.PUBLISHING: {State.DUE},
    State.ENDED: set(State) - {State.ENDED},
}


@dataclass(slots=True, eq=False)
class Will:
    """One will, as one connection point sees it."""

    client_id: str
    note: WillNote
    """The publication and its user, also while a session stores them."""
    state: State
    session: Session | None = None
    """None once the will has outlived its clean session, or was taken out of its persistent one."""
    delay_s: int = 0
    batch: int | None = None
    """The journal batch that stores the will; 0 if it was restored, and None before it is written."""
    login: LoggedIn | None = None
    """The login of an ended connection. Unlike the note, it shows whether the secret has been replaced since."""
    digest: bytes = b""  # `digest_of_will`, unless a persistent session has the will
    notice: LoginNotice | None = None  # what all connection points know of a note that is HELD or DUE
    held_ms: int = 0  # when a note's hold began; a persistent session's hold begins at `detached_ms`
    may_have_copy: bool = False  # whether the note has arrived or was restored, so that a donor may still have it

    @property
    def id(self) -> PublicationId:
        return self.client_id, self.note.will.instance, self.note.will.sequence

    @property
    def is_in_session(self) -> bool:
        """Whether a persistent session stores the will, instead of a note."""
        return self.session is not None and self.session.durable is not None

    def become(self, state: State) -> None:
        assert self.state in _FOLLOWS[state], f"the will of {self.client_id} from {self.state.name} to {state.name}"
        self.state = state
