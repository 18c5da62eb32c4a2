"""The requests of the console's Clients screen: listing, disconnecting, and deleting sessions."""

import contextlib
from collections.abc import Iterator
from typing import Annotated, Literal

from msgspec import Meta

from actors.services.web.console.access import Caller, Forbidden
from actors.services.web.console.requests import Body, Name, Route
from actors.services.web.console.selections import Selections
from actors.services.web.console.watch import ClusterWatch
from cluster.admin import Admin
from cluster.errors import RejectedError
from cluster.messages.documents import Document

ClientId = Annotated[str, Meta(min_length=1, max_length=1_000)]


class _Listed(Body):
    prefix: Name = ""
    order: Literal["waiting", "dropped", "rate", "name"] = "waiting"
    search: Name = ""
    connected: bool | None = None


class _One(Body):
    client: ClientId


class _Prefix(Body):
    prefix: ClientId
    offline: bool = False


class _Confirmed(_Prefix, kw_only=True):
    selection: Name
    """The token of the preview that the user has confirmed."""


class ClientsScreen:
    def __init__(self, watch: ClusterWatch) -> None:
        self._watch = watch
        self._selections = Selections()
        self.routes = {
            "clients": Route(lambda _, one: watch.clients(one.prefix, one.order, one.search, one.connected), _Listed),
            "client": Route(self._client, _One),
            "client-disconnect": Route(self._disconnect, _One, changes=True, coordinator_logs=True),
            "client-delete": Route(self._delete, _One, changes=True, coordinator_logs=True),
            "clients-preview": Route(self._preview, _Prefix),
            "clients-delete": Route(self._delete_all, _Confirmed, changes=True, coordinator_logs=True),
        }

    async def _client(self, _: Caller, body: _One) -> Document:
        """Return the client with exactly this id, which is the first by name of those with that prefix, or None."""
        found = await self._watch.clients(body.client, "name", "", None)
        rows = [one for one in found["clients"] if one["client_id"] == body.client]  # two while its session moves
        client = max(rows, key=lambda one: one["connected"], default=None)
        return {"client": client, "missing": found["missing"], "failing_sinks": found["failing_sinks"]}

    async def _disconnect(self, caller: Caller, body: _One) -> Document:
        with self._changing(caller) as admin:
            if not await admin.disconnect(body.client):
                raise RejectedError(f"no client {body.client!r} is connected")
        return {}

    async def _delete(self, caller: Caller, body: _One) -> Document:
        with self._changing(caller) as admin:
            if (unread := await admin.delete_session(body.client)) is None:
                raise RejectedError(f"there is no session {body.client!r}")
        return {"unread": unread}

    async def _preview(self, caller: Caller, body: _Prefix) -> Document:
        with self._changing(caller) as admin:
            found = await admin.delete_sessions(body.prefix, offline=body.offline, preview=True)
        selection = self._selections.add(caller.name, dict.fromkeys(found.pop("client_ids"), 0))
        return {**found, "selection": selection}

    async def _delete_all(self, caller: Caller, body: _Confirmed) -> Document:
        with self._changing(caller) as admin:
            confirmed = self._selections.get(caller.name, body.selection)
            deleted = await admin.delete_sessions(body.prefix, offline=body.offline, only=confirmed)
        return {**deleted, "skipped": len(confirmed) - deleted["sessions"]}

    @contextlib.contextmanager
    def _changing(self, caller: Caller) -> Iterator[Admin]:
        if not caller.may_operate:  # an operator who may only read stays unable to change anything
            raise Forbidden("this needs an operator's role with `publish: all`")
        try:
            yield self._watch.admin()
        finally:
            self._watch.client_changes += 1
