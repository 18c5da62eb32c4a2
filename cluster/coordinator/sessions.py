"""At which connection point each client is logged in, and which one keeps its durable session.

One login for each client id: if a client logs in at two connection points, the login that the coordinator hears of last
stays, and the other connection point is told to end its session. The coordinator may hear of them in the wrong order
when a client changes its connection point. So a session that ends in favour of another one of the same program
(instance) ends with the reason `moved`, and the program connects again if it was in fact the newer one.

One home for each durable session: the connection point that keeps it, whether or not the client is connected. A
connection point that has no session for a client asks the coordinator (FindHome) before it begins one, and the first to
ask becomes the home. Connection points list their sessions whenever their lane to the coordinator comes up; a new
coordinator makes nobody the home before all have done so. If a connection point crashes, its sessions stay assigned to
its slot until the next incarnation lists them anew.

A connection point that is to leave hands its sessions to others. Meanwhile two have the session; its home is the one
that said so last, and the former home forgets it only after the coordinator has confirmed the new one.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.messages import (
    CONNECTION_POINT,
    DurableEnded,
    DurableHomes,
    DurableMoved,
    FindHome,
    Instruction,
    Peer,
    Send,
    SessionClosed,
    SessionOpened,
    SessionTaken,
    slot_of,
)


class SessionRegistry:
    """The open sessions and the homes of durable ones, by client id. A client may have two while the older one ends."""

    def __init__(self) -> None:
        self._open: dict[str, dict[int, int]] = {}  # client id -> client -> instance, the newest last
        self._homes: dict[str, list[int]] = {}  # client id -> slots, the home last
        self._told: set[int] = set()  # slots that have listed their durable sessions

    def __len__(self) -> int:
        return len(self._open)

    def find(self, client_id: str) -> int | None:
        """Return the client that is logged in under this id, None if there is none."""
        return next(reversed(self._open.get(client_id, {})), None)

    def names(self) -> dict[int, str]:
        """Return the client id of each client that is logged in."""
        return {client: client_id for client_id, clients in self._open.items() for client in clients}

    def forget(self, slot: int) -> None:
        """Close the sessions at a connection point that has died. It stays home to its durable sessions."""
        for client_id, sessions in list(self._open.items()):
            for client in [client for client in sessions if slot_of(client) == slot]:
                self._closed(client_id, client)

    def gone(self, slot: int) -> None:
        """Forget a connection point whose slot nobody takes over, with its durable sessions."""
        self.forget(slot)
        for client_id in [name for name, homes in self._homes.items() if slot in homes]:
            self._not_at(client_id, slot)
        self._told.discard(slot)

    def homes(self, slot: int) -> int:
        """Return to how many durable sessions a connection point is home, as far as is known."""
        return sum(homes[-1] == slot for homes in self._homes.values())

    @property
    def durable(self) -> int:
        """How many durable sessions there are, as far as is known."""
        return len(self._homes)

    def home(self, slot: int, question: FindHome, slots: Iterable[int]) -> int:
        """Return the home of a client's durable session. A client without one gets the connection point that asks.

        -1 if the home is not known, as some connection point of `slots` has not listed its sessions yet.
        """
        if not self.knows_all(slots):
            return self._homes.get(question.client_id, [-1])[-1]
        return self._homes.setdefault(question.client_id, [slot])[-1]

    def knows_all(self, slots: Iterable[int]) -> bool:
        """Tell whether all these connection points have listed their durable sessions."""
        return self._told.issuperset(slots)

    def kept_at(self, client_id: str) -> list[int]:
        """Return the slots that have the client's durable session: none, one, or two while it moves."""
        return list(self._homes.get(client_id, ()))

    def _not_at(self, client_id: str, slot: int) -> None:
        homes = [home for home in self._homes.get(client_id, ()) if home != slot]
        if homes:
            self._homes[client_id] = homes
        else:
            self._homes.pop(client_id, None)

    def durables(self, slot: int, message: DurableHomes | DurableMoved | DurableEnded) -> None:
        """Take note of the durable sessions that a connection point says it has, has received or has ended."""
        match message:
            case DurableHomes(client_ids, asked):
                kept = {*client_ids, *asked}
                for client_id in [name for name, homes in self._homes.items() if slot in homes and name not in kept]:
                    self._not_at(client_id, slot)
                for client_id in client_ids:
                    self._is_home(client_id, slot)
                self._told.add(slot)
            case DurableMoved(client_id):
                self._is_home(client_id, slot)
            case DurableEnded(client_id):
                self._not_at(client_id, slot)

    def _is_home(self, client_id: str, slot: int) -> None:
        self._homes[client_id] = [*(home for home in self._homes.get(client_id, ()) if home != slot), slot]

    def handle(self, message: SessionOpened | SessionClosed) -> list[Instruction]:
        """Take note of a login or its end; return the messages that end older sessions of the client elsewhere."""
        match message:
            case SessionOpened(client_id, client, instance):
                sessions = self._open.setdefault(client_id, {})
                sessions.pop(client, None)
                # All of them: one that was told before may have had reason to stay, as its client was about to move.
                told: list[Instruction] = [
                    Send(Peer(CONNECTION_POINT, slot_of(older)), SessionTaken(older, older_instance == instance))
                    for older, older_instance in sessions.items()
                    if slot_of(older) != slot_of(client)
                ]
                sessions[client] = instance
                return told
            case SessionClosed(client_id, client):
                self._closed(client_id, client)
        return []

    def _closed(self, client_id: str, client: int) -> None:
        sessions = self._open.get(client_id, {})
        sessions.pop(client, None)
        if not sessions:
            self._open.pop(client_id, None)
