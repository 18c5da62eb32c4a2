"""The console's HTTP API: `POST /cluster/NAME` with a JSON body, authenticated by the key or a login token.

The page sends the token as `X-Kittiwake-Token`, which leaves `Authorization` free for an authenticating proxy. Other
callers may use `Authorization: Bearer`.

The page polls only after the previous response and while it is visible, so a slow browser causes no queueing. Errors
are `{"error": ...}` with status 400 (bad request), 401 (bad token), 403 (not permitted) or 503 (cluster unavailable).
With `X-Kittiwake-Token`, a bad token gets 403, because a browser would take 401 as a rejection of the proxy's password.
"""

import asyncio
import contextlib
import secrets
import shlex
import time
from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from actors.broker.startup.run_files import running
from actors.services.web.console import trying, why
from actors.services.web.console.access import Access, Caller, Forbidden, Unavailable, error_text
from actors.services.web.console.alarms import AlarmsScreen
from actors.services.web.console.clients import ClientsScreen
from actors.services.web.console.devices import DevicesScreen
from actors.services.web.console.devices.directory import Directories
from actors.services.web.console.health import HealthScreen
from actors.services.web.console.publications import SeenPublication, read_row
from actors.services.web.console.requests import Body, Name, Route, body_of, require_operator
from actors.services.web.console.sinks import SinksScreen
from actors.services.web.console.watch import ClusterWatch
from actors.services.web.guard import visitor_address
from actors.services.web.session_records import SessionRecords
from actors.services.web.sessions import CONSOLE_SESSIONS, AccessDenied
from actors.services.web.site import Site
from actors.services.web.visitors import VISITORS
from cluster.errors import FilterError, KittiwakeError, NotPermittedError, RejectedError
from cluster.messages.documents import Document
from cluster.messages.ids import SUBSCRIPTION_MASK
from cluster.users.names import prefix_of

Offset = Annotated[int, Meta(ge=0, le=1 << 53)]

RECIPIENTS_SHOWN: Final = 100
LISTENERS_MAX = 16
SAMPLE_KEPT_S = 3.0
PENDING_MAX = 100
"""Maximum number of a restricted user's requests that are in flight."""
SLOW_S = 1.0
"""The login is checked again before an answer that has taken this long is sent."""
TOKEN_HEADER: Final = "X-Kittiwake-Token"
DIRECTORIES: Final = web.AppKey("directories", Directories)
"""The indexes of devices, which the HTTP API uses too."""
NO_STORE: Final = {"Cache-Control": "no-store"}


class _Login(Body):
    user: Name
    password: str


class _Try(Body):
    text: str


class _Find(Body):
    text: str = ""
    before: dict[int, Offset] = msgspec.field(default_factory=dict)


class _Why(Body):
    """Asks why a publication, either a `row` of the matched output or a pasted `line`, did or did not arrive."""

    row: tuple[Offset, Offset] | None = None
    line: str = ""
    client: Name = ""
    number: Annotated[int, Meta(ge=0, le=SUBSCRIPTION_MASK)] | None = None


def install(app: web.Application, site: Site, records: SessionRecords) -> None:
    """Add the console's routes, if the cluster's data directory is on this machine."""
    if site.local:
        access = Access(site, records)
        console, app[CONSOLE_SESSIONS] = _Console(site, access), access.sessions
        app[DIRECTORIES] = console.directories
        app.cleanup_ctx.append(console.running)
        app.router.add_get("/cluster", console.page)
        app.router.add_post("/cluster/{name}", console.answer)
        # The page logs in at the top level, because a cookie applies only to the folder of the request that sets it.
        app.router.add_post("/{name:cluster-login}", console.answer)
        app.router.add_get("/{name:console/?|cluster/}", _redirect)


async def _redirect(request: web.Request) -> web.Response:
    """Lead to the console by a relative address, which also works under a proxy's path."""
    raise web.HTTPFound("../cluster" if request.path.endswith("/") else "cluster")


class _Console:
    def __init__(self, site: Site, access: Access) -> None:
        self._site = site
        self._config = site.config
        self._access = access
        watch = self._watch = ClusterWatch(site)
        self._listeners = asyncio.Semaphore(LISTENERS_MAX)
        self._pending: Counter[str] = Counter()
        self._devices = DevicesScreen(site, watch, lambda caller: self._alarms.by_device(caller))
        self.directories = self._devices.directories
        self._alarms: AlarmsScreen = AlarmsScreen(site, watch, self._devices)
        self._routes = {
            "about": Route(self._about, for_all=True),
            "overview": Route(lambda *_: watch.cluster()),
            "size": Route(lambda *_: watch.size()),
            "payloads": Route(lambda *_: watch.payloads()),
            "try": Route(lambda _, body: trying.tried(body.text, site.config, self._sample), _Try),
            "find": Route(lambda _, body: why.find(body.text, body.before, site.config), _Find),
            "why": Route(self._why, _Why),
            **HealthScreen(watch, {"devices": self._devices.summary, "alarms": self._alarms.summary}).routes,
            **ClientsScreen(watch).routes,
            **SinksScreen(site.config, watch).routes,
            **self._devices.routes,
            **self._alarms.routes,
        }

    async def running(self, _: web.Application) -> AsyncIterator[None]:
        tasks = [asyncio.create_task(part.run()) for part in (self._watch, self._devices, self._alarms)]
        yield
        await self._watch.answers.close()  # first, because a pending answer could start work in a part
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await self._watch.answers.close()  # those that the parts have asked for meanwhile
        for task in tasks:
            if not task.cancelled():
                task.result()

    async def page(self, request: web.Request) -> web.Response:
        return self._site.files.page(request, "cluster.html")

    async def answer(self, request: web.Request) -> web.StreamResponse:
        name, caller = request.match_info["name"], None
        try:
            if name in ("login", "cluster-login"):
                credentials, address = await body_of(request, _Login), visitor_address(request, self._config.web)
                token = await self._access.log_in(credentials.user, credentials.password, address)
                response = _json({"token": token})
                if request.path == "/cluster-login":
                    await request.app[VISITORS].join(request, response, token)
                return response
            if name == "logout":  # the page keeps only the login id while it waits for the server to return
                await self._access.sessions.log_out(_token(request))
                return _json({})
            caller = await self._access.admit(_token(request))
            if name == "listen":
                return await self._listen(request, caller)
            if name == "status":  # every open screen polls it
                await self._devices.keep_current(caller)
            if name not in self._routes:
                raise web.HTTPNotFound(text=f"the console has no request {name[:100]!r}")
            return _json(await self._serve(self._routes[name], request, caller))
        except AccessDenied as error:
            status = 403 if TOKEN_HEADER in request.headers else 401
            return _json({"error": str(error), "users": not (await self._access.gate()).is_open}, status)
        except FilterError as error:
            return _json({"error": error.reason, "position": error.position}, 400)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            return _json({"error": str(error)}, 400)
        except (KittiwakeError, OSError) as error:
            return _json({"error": error_text(error, caller)}, _status_of(error))

    async def _serve(self, route: Route, request: web.Request, caller: Caller) -> Document:
        if self._pending[caller.name] >= PENDING_MAX and not caller.is_operator:
            raise Unavailable(f"this user has {PENDING_MAX} requests in flight; try again in a few seconds")
        begun_s, scope = time.monotonic(), caller.scope
        self._pending[caller.name] += 1
        try:
            document = await route.serve(request, caller)
        finally:
            self._pending -= Counter([caller.name])
        is_slow_query = not route.changes and time.monotonic() - begun_s >= SLOW_S
        if is_slow_query and (await self._access.admit(_token(request))).scope != scope:
            raise Forbidden("this user's permission has just changed; try again")
        return document

    async def _about(self, caller: Caller, _: Body) -> Document:
        """Return the settings that the console page needs.

        `option` is the --config option that selects this cluster on the command line. A map that nobody has set up
        may be empty, so a customer gets a link to it only if its devices send an attribute in `map_needs`.
        """
        config = self._config
        is_alone = not caller.is_operator or len(await asyncio.to_thread(running)) < 2
        has_map = caller.is_operator or config.web.quantities or config.web.limits
        return {
            "map_needs": [] if has_map else [config.web.readings.station],
            "name": config.name,
            "user": caller.session and caller.name,
            "view": caller.view_id,
            "run": self._site.run_id,
            "operator": caller.is_operator,
            "may_operate": caller.may_operate,
            "defines": caller.permission.defines,
            "past": caller.permission.past,
            "listens_as": config.web.user if caller.has_users and caller.session is None else None,
            "grafana": config.web.grafana if caller.is_operator else None,
            "output": "none" if config.output.path is None else "all" if config.output.all else "matched",
            "output_delay_s": config.output.commit_age_s,
            "option": "" if is_alone else f" --config {shlex.quote(str(config.directory.absolute()))}",
        }

    async def _sample(self) -> list[SeenPublication]:
        return await self._watch.answers.get("sample", lambda: trying.last_publications(self._config), SAMPLE_KEPT_S)

    async def _why(self, _: Caller, body: _Why) -> Document:
        if (row := body.row) is None:
            publication, recipients = why.pasted(body.line, self._config), None
        else:
            publication, recipients = await self._watch.answers.get(row, lambda: read_row(self._config, *row), 30)
        document: Document = {"publication": publication.shown()}
        if recipients is not None:
            document |= {"recipients": recipients.clients[:RECIPIENTS_SHOWN], "matched_for": len(recipients.clients)}
        if body.client:
            document["way"] = await why.way_to(
                self._watch.admin(), self._config, publication, recipients, body.client, body.number
            )
        return document

    async def _listen(self, request: web.Request, caller: Caller) -> web.StreamResponse:
        """Stream a filter's live matches as JSON lines, subscribing as the logged-in user."""
        require_operator(caller)
        parsed, rule = trying.read_text((await body_of(request, _Try)).text, self._config)
        connect = partial(caller.connect, "console-try")
        if caller.has_users and caller.session is None:
            client_id = f"{prefix_of(self._config.web.user)}/console-try-{secrets.token_hex(3)}"
            connect = partial(self._site.connect, client_id=client_id)
        if self._listeners.locked():
            raise KittiwakeError(f"{LISTENERS_MAX} consoles listen already")
        headers = {**NO_STORE, "Content-Type": "application/x-ndjson", "X-Accel-Buffering": "no"}
        response = web.StreamResponse(headers=headers)

        async def send(frame: Document) -> None:
            await self._access.admit(_token(request))
            await response.write(msgspec.json.encode(frame) + b"\n")

        async with self._listeners:
            with contextlib.suppress(ConnectionError):  # the browser has disconnected
                await response.prepare(request)
                try:
                    await trying.listen(connect(), parsed, rule, send)
                except KittiwakeError as error:
                    await response.write(msgspec.json.encode({"error": str(error)}) + b"\n")
        return response


def _token(request: web.Request) -> str:
    return request.headers.get(TOKEN_HEADER, request.headers.get("Authorization", "").removeprefix("Bearer "))


def _status_of(error: Exception) -> int:
    if isinstance(error, Forbidden) or getattr(error, "code", "") == NotPermittedError.code:
        return 403
    return 400 if isinstance(error, RejectedError) else 503


def _json(document: Document, status: int = 200) -> web.Response:
    headers = NO_STORE | {"WWW-Authenticate": "Bearer"} if status == 401 else NO_STORE
    body = msgspec.json.encode(document)
    return web.Response(body=body, status=status, headers=headers, content_type="application/json")
