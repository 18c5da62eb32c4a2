"""Tracks the connection point at which each client is logged in, and the one that stores its durable session.

A *client id* is the name that a client chooses, an *instance* is one run of that client, and a *client number*
identifies one login and contains its connection point's slot.

Each client id has one login. If it logs in at two connection points, the newer login wins and the other is closed,
whichever is reported first (`connection_point/clients/login_order.py`). A session displaced by the same client instance
closes with the reason `moved`, and the client reconnects if it still uses that session.

Each durable session has one *home*: the connection point that stores it, even while the client is offline. A connection
point sends FindHome before it creates a session, and the first to ask becomes the home. Connection points list their
sessions whenever their lane to the coordinator connects, and a restarted coordinator assigns no homes until all have
done so. A crashed connection point's sessions stay assigned to its slot until its replacement lists them.

A connection point can hand its sessions over to others. During a handover both store the session, and the one that
reported it last is the home. The old home deletes its copy only after the coordinator confirms the new home.
"""

from collections.abc import Iterable
from operator import attrgetter

from cluster.config.sinks import SESSION_PREFIX
from cluster.messages import (
    CONNECTION_POINT,
    ClientBegan,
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
from cluster.messages.sessions import UNKNOWN_HOME
from cluster.wire.results import PUBLISHER_PREFIX, publisher_of


class SessionRegistry:
    """Records at which connection point each client is logged in, and which one stores its durable session."""

    def __init__(self) -> None:
        self._logins: dict[str, dict[int, SessionOpened]] = {}  # by client id and client number, newest last
        self._homes: dict[str, list[int]] = {}  # client id -> slots, with the current home last
        self._listed_slots: set[int] = set()  # slots that have listed their durable sessions
        self.sink_ids: set[str] = set()  # the client ids in `_homes` that may be those of sinks

    def __len__(self) -> int:
        return len(self._logins)

    def __contains__(self, client_id: str) -> bool:
        return client_id in self._logins

    def find(self, client_id: str) -> int | None:
        """Return the number of the client logged in with this id, or None."""
        return next(reversed(self._logins.get(client_id, {})), None)

    def find_parts(self, client_id: str) -> list[int]:
        """Return the number of the client logged in with this id, or those of all parts of a divided condition."""
        is_condition = client_id.startswith(PUBLISHER_PREFIX)
        parts = [part_id for part_id in self._logins if publisher_of(part_id) == client_id] if is_condition else []
        return [client for client in map(self.find, parts or [client_id]) if client is not None]

    def names(self) -> dict[int, str]:
        """Return the client id of each logged-in client, by client number."""
        return {client: client_id for client_id, clients in self._logins.items() for client in clients}

    def close_all(self, slot: int) -> None:
        """Log out the clients of a dead connection point. Its durable sessions stay assigned to its slot."""
        for client_id, logins in list(self._logins.items()):
            for client in [client for client in logins if slot_of(client) == slot]:
                self._remove_login(client_id, client)

    def remove_slot(self, slot: int) -> None:
        """Remove a connection point that will not be replaced, together with its durable sessions."""
        self.close_all(slot)
        for client_id in [name for name, homes in self._homes.items() if slot in homes]:
            self._remove_home(client_id, slot)
        self._listed_slots.discard(slot)

    def durable_count_at(self, slot: int) -> int:
        """Return the number of durable sessions that this connection point owns."""
        return sum(homes[-1] == slot for homes in self._homes.values())

    @property
    def durable_count(self) -> int:
        return len(self._homes)

    def find_or_assign_home(self, slot: int, query: FindHome, slots: Iterable[int]) -> int:
        """Return the connection point that owns a client's durable session.

        A session without an owner is assigned to `slot`, the connection point that asks. It gets UNKNOWN_HOME
        instead while one of `slots` has not listed its sessions yet.
        """
        if not self.knows_all(slots):
            return self._homes.get(query.client_id, [UNKNOWN_HOME])[-1]
        if query.client_id not in self._homes:
            self._set_home(query.client_id, slot)
        return self._homes[query.client_id][-1]

    def knows_all(self, slots: Iterable[int]) -> bool:
        """Return whether all these connection points have listed their durable sessions."""
        return self._listed_slots.issuperset(slots)

    def stored_at(self, client_id: str) -> list[int]:
        """Return the connection points that store the client's durable session: none, one, or two while it moves."""
        return list(self._homes.get(client_id, ()))

    def slots_of(self, client_id: str) -> set[int]:
        """Return the connection points at which the client is logged in or has a durable session."""
        return {*map(slot_of, self._logins.get(client_id, ())), *self._homes.get(client_id, ())}

    def _remove_home(self, client_id: str, slot: int) -> None:
        homes = [home for home in self._homes.get(client_id, ()) if home != slot]
        if homes:
            self._homes[client_id] = homes
        else:
            self._homes.pop(client_id, None)
            self.sink_ids.discard(client_id)

    def update_homes(self, slot: int, message: DurableHomes | DurableMoved | DurableEnded) -> None:
        """Record the durable sessions that a connection point has listed, received or deleted."""
        match message:
            case DurableHomes(client_ids, asked):
                kept = {*client_ids, *asked}
                for client_id in [name for name, homes in self._homes.items() if slot in homes and name not in kept]:
                    self._remove_home(client_id, slot)
                for client_id in client_ids:
                    self._set_home(client_id, slot)
                self._listed_slots.add(slot)
            case DurableMoved(client_id):
                self._set_home(client_id, slot)
            case DurableEnded(client_id):
                self._remove_home(client_id, slot)

    def _set_home(self, client_id: str, slot: int) -> None:
        self._homes[client_id] = [*(home for home in self._homes.get(client_id, ()) if home != slot), slot]
        if SESSION_PREFIX in client_id:
            self.sink_ids.add(client_id)

    def handle(self, message: SessionOpened | SessionClosed) -> list[Instruction]:
        """Record a login or logout, and return the messages that close the client's older sessions elsewhere."""
        client_id, client = message.client_id, message.client
        if isinstance(message, SessionClosed):
            self._remove_login(client_id, client)
            return []
        others = [one for one in self._logins.get(client_id, {}).values() if one.client != client]
        # The sort is stable, so among equal times a new report wins, and a moved connection only over its former self.
        yields = message.continues and any(one.instance != message.instance for one in others)
        logins = sorted([message, *others] if yields else [*others, message], key=attrgetter("login_us"))
        self._logins[client_id] = {one.client: one for one in logins}
        newest = logins.pop()
        # Notify all older sessions: one may have ignored an earlier notice during a client migration.
        notices: list[Instruction] = [
            Send(
                Peer(CONNECTION_POINT, slot), SessionTaken(one.client, one.instance == newest.instance, newest.login_us)
            )
            for one in logins
            if (slot := slot_of(one.client)) != slot_of(newest.client) or one is message
        ]
        clean = newest if newest.is_clean else message
        return notices + self.end_durable(ClientBegan(client_id, clean.login_us)) if clean.is_clean else notices

    def end_durable(self, message: ClientBegan) -> list[Instruction]:
        """Return the messages that end a client's durable session, if it is older than this clean start."""
        return [Send(Peer(CONNECTION_POINT, home), message) for home in self._homes.get(message.client_id, ())]

    def _remove_login(self, client_id: str, client: int) -> None:
        logins = self._logins.get(client_id, {})
        logins.pop(client, None)
        if not logins:
            self._logins.pop(client_id, None)
