"""The requests of the console's Clients screen: listing, disconnecting, and deleting sessions."""

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Annotated, Literal

from msgspec import Meta

from actors.services.web.console.access import Caller, Forbidden
from actors.services.web.console.requests import Body, Name, Route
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


class ClientsScreen:
    def __init__(self, watch: ClusterWatch) -> None:
        self._watch = watch
        self.routes = {
            "clients": Route(lambda _, one: watch.clients(one.prefix, one.order, one.search, one.connected), _Listed),
            "client-disconnect": Route(self._disconnect, _One, changes=True, coordinator_logs=True),
            "client-delete": Route(self._delete, _One, changes=True, coordinator_logs=True),
            "clients-preview": Route(partial(self._delete_all, preview=True), _Prefix),
            "clients-delete": Route(self._delete_all, _Prefix, changes=True, coordinator_logs=True),
        }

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

    async def _delete_all(self, caller: Caller, body: _Prefix, *, preview: bool = False) -> Document:
        with self._changing(caller) as admin:
            return dict(await admin.delete_sessions(body.prefix, offline=body.offline, preview=preview))

    @contextlib.contextmanager
    def _changing(self, caller: Caller) -> Iterator[Admin]:
        if not caller.may_operate:  # an operator who may only read stays unable to change anything
            raise Forbidden("this needs an operator's role with `publish: all`")
        try:
            yield self._watch.admin()
        finally:
            self._watch.client_changes += 1
