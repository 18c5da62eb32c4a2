"""Logs the map's visitors in, and passes each request to the view of the visitor's user.

Every user who is looking at the map has a `MapView` of its own, which connects to the cluster as that user. The cluster
therefore decides what the user sees, and no data structure holds the readings of two users. Visitors without a login
share the view of `web.user`.

    GET /login      {"mode": "none" | "optional" | "required", "user": NAME | null, "view": ID}
    POST /login     {"user": ..., "password": ...} sets the session cookie; with "console": true, it also returns
                    the `token` of a console session
    DELETE /login   ends the session

`view` changes with the user and its permission, and the page then reloads. The session is a cookie and not a header, as
in the console, because WebSockets and download links cannot send headers. A refusal has status 403, because a browser
would take 401 as the rejection of a proxy's password.
"""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field, replace
from typing import Annotated

import msgspec
from aiohttp import WSCloseCode, web
from msgspec import Meta

from actors.services.web.about import About
from actors.services.web.api.logins import USERS_AGE_S
from actors.services.web.city import MapView, about_response
from actors.services.web.guard import visitor_address
from actors.services.web.history import history_of
from actors.services.web.session_records import SessionRecords
from actors.services.web.sessions import CONSOLE_SESSIONS, AccessDenied, WebSession, WebSessions, view_digest
from actors.services.web.site import Site
from actors.services.web.users import MAP_CLIENT, KnownUsers, Visitor
from cluster.client import Client
from cluster.client.credentials import PASSWORD_BYTES_MAX
from cluster.errors import RefusedError
from cluster.helpers.turns import in_turns
from cluster.messages import HTTP_LISTENER
from cluster.users.gate import WRONG, LoggedIn
from cluster.wire.mqtt_state import GuestLogin

LIVE_MAP = web.AppKey("live_map", asyncio.Task[None])
"""The task that updates the live map. It ends only because of a bug, and the process must then exit."""
VIEWS_MAX = 200
"""Maximum number of users who look at the map at the same time."""
IDLE_S = 60.0
"""How long a user's view stays open after its last request."""
WATCH_S = 1.0
"""Interval for checking the session of an open WebSocket."""
ABSENT_S = 3600.0
"""Interval for updating the histories of users who are not looking, before the matched output deletes its rows."""


class _Credentials(msgspec.Struct, forbid_unknown_fields=True):
    user: Annotated[str, Meta(max_length=256)]
    password: Annotated[str, Meta(min_length=1, max_length=PASSWORD_BYTES_MAX)]
    console: bool = False


@dataclass(slots=True)
class _UserView:
    view: MapView
    task: asyncio.Task[None]
    password: str = field(repr=False)
    """The most recently validated secret or token of the user."""
    requests: int = 0
    used_s: float = 0.0


def install(app: web.Application, site: Site, records: SessionRecords) -> None:
    """Add the routes of the map and of its login. Raises ConfigError."""
    visitors = app[VISITORS] = _Visitors(site, records)

    async def index(request: web.Request) -> web.Response:
        return site.files.page(request, "index.html")

    async def running(app: web.Application) -> AsyncIterator[None]:
        task = app[LIVE_MAP] = asyncio.create_task(visitors.run())
        yield
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task

    app.cleanup_ctx.append(running)
    app.router.add_get("/", index)
    app.router.add_get("/login", visitors.describe)
    app.router.add_post("/login", visitors.log_in)
    app.router.add_delete("/login", visitors.log_out)
    for path in visitors.public.routes:
        app.router.add_get(path, visitors.serve)


class _Visitors:
    def __init__(self, site: Site, records: SessionRecords) -> None:
        self._site = site
        self._settings = site.config.web
        self.about = About(self._settings, site.run_id)
        self.users = KnownUsers(site.config)
        self._sessions = WebSessions(self.users, records, _refuse_anonymous, MAP_CLIENT, HTTP_LISTENER)
        self._has_logins = site.local and self._settings.login != "none"
        self._views: dict[tuple[str, GuestLogin | None], _UserView] = {}
        self._tasks = asyncio.TaskGroup()
        self.public = MapView(site, self.about, Visitor(self.users, self._settings.user))

    async def run(self) -> None:
        """Run the views, and close those that are no longer used, until cancelled."""
        async with self._tasks:
            if self._settings.login != "required":
                self._tasks.create_task(self.public.run())
            if self._has_logins:
                self._tasks.create_task(self._index_for_absent_users())
            while True:
                await asyncio.sleep(IDLE_S / 4)
                for key, one in list(self._views.items()):
                    if not one.requests and time.monotonic() - one.used_s > IDLE_S:
                        self._views.pop(key).task.cancel()

    # Sessions ----------------------------------------------------------------------------------------------------

    async def describe(self, request: web.Request) -> web.Response:
        """Handle `GET /login`. The cookie of a session that has ended is deleted."""
        session = await self._session(request)
        user, view = (None, "") if session is None else (session.user, _view_id(session))
        response = json_response({"mode": await self._mode(), "user": user, "view": view})
        if session is None and _cookie_name(request) in request.cookies:
            await self._set_cookie(request, response, "")
        return response

    async def log_in(self, request: web.Request) -> web.Response:
        if await self._mode() == "none":
            raise refusal(web.HTTPForbidden, "this page has no login", "no_login")
        try:
            given = msgspec.json.decode(await request.read(), type=_Credentials)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise refusal(web.HTTPBadRequest, str(error).replace("$.", ""), "malformed") from error
        address = visitor_address(request, self._settings)
        try:
            token = await self._sessions.log_in(given.user.strip(), given.password, address)
        except AccessDenied as error:
            raise refusal(web.HTTPForbidden, str(error), "wrong" if str(error) == WRONG else "login") from error
        except RefusedError as error:
            raise refusal(web.HTTPServiceUnavailable, str(error), error.code) from error
        answer = {"token": await request.app[CONSOLE_SESSIONS].join(self._sessions, token)} if given.console else {}
        return await self._set_cookie(request, json_response(answer), token)

    async def join(self, request: web.Request, response: web.Response, console_token: str) -> None:
        """Extend a new login on the console to the map, by setting the cookie in its response."""
        if self._has_logins:
            token = await self._sessions.join(request.app[CONSOLE_SESSIONS], console_token)
            await self._set_cookie(request, response, token)

    async def log_out(self, request: web.Request) -> web.Response:
        try:
            await self._sessions.log_out(self._token(request))
        except RefusedError as error:
            raise refusal(web.HTTPServiceUnavailable, str(error), error.code) from error
        return await self._set_cookie(request, json_response({}), "")

    async def _mode(self) -> str:
        if self._settings.login != "optional":
            return self._settings.login
        return "optional" if self._site.local and not (await self.users.gate(USERS_AGE_S)).is_open else "none"

    def _token(self, request: web.Request) -> str:
        """Return the cookie's token, unless this server has no access to the cluster's sessions."""
        return request.cookies.get(_cookie_name(request), "") if self._site.local else ""

    async def _session(self, request: web.Request) -> WebSession | None:
        try:
            return await self._sessions.find(self._token(request), USERS_AGE_S) if self._has_logins else None
        except RefusedError as error:
            raise refusal(web.HTTPServiceUnavailable, str(error), error.code) from error

    async def _set_cookie(self, request: web.Request, response: web.Response, token: str) -> web.Response:
        await self._sessions.discard(self._token(request))
        # Without `Path`, the cookie applies to the folder under which a proxy serves the page.
        parts = [f"{_cookie_name(request)}={token}", "HttpOnly", "SameSite=Strict"]
        if request.secure or request.headers.get("Origin", "").startswith("https:"):
            parts.append("Secure")
        response.headers["Set-Cookie"] = "; ".join(parts if token else [*parts, "Max-Age=0"])
        return response

    # Views -------------------------------------------------------------------------------------------------------

    async def admit(self, request: web.Request) -> WebSession | None:
        """Return a request's session, or None if it may see the public map. Raises an HTTP error otherwise."""
        session = await self._session(request)
        if session is None:
            if request.cookies.get(_cookie_name(request)):  # do not pass public data off as the user's
                raise refusal(web.HTTPForbidden, "the login has ended; log in again", "login")
            if self._settings.login == "required":
                raise refusal(web.HTTPForbidden, "this page needs a login", "login")
        return session

    async def serve(self, request: web.Request) -> web.StreamResponse:
        """Answer a request for data from the visitor's view."""
        if (session := await self.admit(request)) is None:
            return await self.public.routes[request.path](request)
        if request.path in self.public.constant:
            return await self.public.constant[request.path](request)
        if not self._has_space_for(session):
            if request.path == "/about":  # the page must load to show the reason
                return about_response(request, self.about, ())
            return await _turn_away(request, f"the page has its limit of {VIEWS_MAX} logged-in users")
        with self._view_of(session) as own:
            watching = asyncio.create_task(self._disconnect_at_change(request, _view_id(session), own))
            try:
                response = await own.view.routes[request.path](request)
            finally:
                watching.cancel()
        if not response.prepared:
            response.headers["Cache-Control"] = "no-store"
        return response

    def running_view(self, visitor: Visitor) -> MapView | None:
        """Return a visitor's view, or None for a user who is not looking at the map."""
        if not visitor.is_logged_in:
            return self.public
        own = self._views.get((visitor.user, visitor.guest))
        return None if own is None else own.view

    async def _disconnect_at_change(self, request: web.Request, view_id: str, own: _UserView) -> None:
        """Close a request's connection as soon as its session ends or its permission changes."""
        while True:
            await asyncio.sleep(WATCH_S)
            try:
                session = await self._session(request)
            except web.HTTPServiceUnavailable:
                break
            if session is None or _view_id(session) != view_id:
                break
            own.password = session.request.password
        if request.transport is not None:
            request.transport.abort()

    def _has_space_for(self, session: WebSession) -> bool:
        """Return whether the session's user has a view or may open one. At the limit, an idle view is closed for it."""
        if (session.user, session.login.guest) in self._views or len(self._views) < VIEWS_MAX:
            return True
        idle = [key for key, one in self._views.items() if not one.requests]
        if idle:
            self._views.pop(min(idle, key=lambda key: self._views[key].used_s)).task.cancel()
        return bool(idle)

    @contextlib.contextmanager
    def _view_of(self, session: WebSession) -> Iterator[_UserView]:
        key = session.user, session.login.guest
        own = self._views.get(key) or self._open_view(*key)
        own.password = session.request.password
        own.requests += 1
        try:
            yield own
        finally:
            own.requests -= 1
            own.used_s = time.monotonic()

    def _open_view(self, user: str, guest: GuestLogin | None) -> _UserView:
        async def password() -> str:
            return own.password

        def connect(**options: object) -> Client:
            return self._site.connect(user=user, password=password, client_id=f"/map-{secrets.token_hex(4)}", **options)

        visitor = Visitor(self.users, user, guest, is_logged_in=True)
        view = MapView(replace(self._site, connect=connect), self.about, visitor, self.public)
        own = self._views[user, guest] = _UserView(view, self._tasks.create_task(view.run()), "")
        return own

    async def _index_for_absent_users(self) -> None:
        """Keep the histories of listed users complete between their visits. Users who never came have none."""
        await asyncio.sleep(IDLE_S)
        while True:
            gate, visitors = await self.users.gate(), {}
            async for user in in_turns(self.users.names):
                permission = gate.permission(user, None, MAP_CLIENT)
                if permission is not None and permission.past_us and permission.receive_form:
                    visitors[permission.receives] = Visitor(self.users, user, is_logged_in=True)
            async for visitor in in_turns(visitors.values()):
                with contextlib.closing(history_of(self._site, visitor)) as history:
                    if await history.exists():
                        await history.update()
            await asyncio.sleep(ABSENT_S)


VISITORS = web.AppKey("visitors", _Visitors)


async def _turn_away(request: web.Request, reason: str) -> web.StreamResponse:
    """Refuse a request at a limit. A browser can read the reason for a WebSocket only from its close frame."""
    websocket = web.WebSocketResponse(timeout=WATCH_S)
    if not websocket.can_prepare(request):
        raise refusal(web.HTTPServiceUnavailable, reason, "limit")
    await websocket.prepare(request)
    await websocket.close(code=WSCloseCode.POLICY_VIOLATION, message=reason.encode())
    return websocket


def _refuse_anonymous(login: LoggedIn) -> None:
    if login.is_anonymous:
        raise AccessDenied(WRONG)


def _view_id(session: WebSession) -> str:
    permission = session.login.permission
    return view_digest([permission.user, permission.receives, permission.past])


def _cookie_name(request: web.Request) -> str:
    """Return a name that differs between two pages on one host, because browsers share cookies among ports."""
    port = request.host.rpartition(":")[2]
    return f"kittiwake-{port}" if port.isascii() and port.isdigit() else "kittiwake"


def json_response(document: object) -> web.Response:
    return web.json_response(document, headers={"Cache-Control": "no-store"})


def refusal(kind: type[web.HTTPError], reason: str, code: str) -> web.HTTPError:
    return kind(text=msgspec.json.encode({"error": reason, "code": code}).decode(), content_type="application/json")
