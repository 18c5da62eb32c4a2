"""The console's HTTP API: `POST /cluster/NAME` with a JSON body, authenticated by the key or a login token.

The page sends the token as `X-Kittiwake-Token`, which leaves `Authorization` free for an authenticating proxy. Other
callers may use `Authorization: Bearer`.

The page polls only after the previous response and while it is visible, so a slow browser causes no queueing. Errors
are `{"error": ...}` with status 400 (bad request), 401 (bad token) or 503 (cluster unavailable). With
`X-Kittiwake-Token`, a bad token gets 403, because a browser would take 401 as a rejection of the proxy's password.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import shlex
from collections.abc import AsyncIterator
from typing import Annotated, Final, Literal, TypeVar

import msgspec
from aiohttp import web
from msgspec import Meta

from actors.commands.admin_client import open_admin
from actors.startup.run_files import running
from actors.web.console import trying, why
from actors.web.console.access import Access
from actors.web.console.publications import SeenPublication, read_row
from actors.web.console.watch import ClusterWatch, SharedAnswers
from actors.web.guard import visitor_address
from actors.web.sessions import AccessDenied, Session
from actors.web.site import Site
from cluster.admin import Admin, Document
from cluster.errors import FilterError, KittiwakeError, RejectedError
from cluster.messages.ids import SUBSCRIPTION_MASK
from cluster.users.names import prefix_of

T = TypeVar("T")
Name = Annotated[str, Meta(max_length=256)]
Offset = Annotated[int, Meta(ge=0, le=1 << 53)]

RECIPIENTS_SHOWN: Final = 100
LISTENERS_MAX = 16
SAMPLE_KEPT_S = 3.0
TOKEN_HEADER: Final = "X-Kittiwake-Token"
NO_STORE: Final = {"Cache-Control": "no-store"}


class _Login(msgspec.Struct, forbid_unknown_fields=True):
    user: Name
    password: str


class _Clients(msgspec.Struct, forbid_unknown_fields=True):
    prefix: Name = ""
    order: Literal["waiting", "dropped", "rate", "name"] = "waiting"


class _Try(msgspec.Struct, forbid_unknown_fields=True):
    text: str


class _Find(msgspec.Struct, forbid_unknown_fields=True):
    text: str = ""
    before: dict[int, Offset] = {}


class _Why(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request to explain why a publication was or was not delivered.

    The publication is a `row` of the output log or a pasted `line`. The subscriber is optional.
    """

    row: tuple[Offset, Offset] | None = None
    line: str = ""
    client: Name = ""
    number: Annotated[int, Meta(ge=0, le=SUBSCRIPTION_MASK)] | None = None


def install(app: web.Application, site: Site) -> None:
    """Add the console's routes, if the cluster's data directory is on this machine."""
    if site.local:
        console = _Console(site)
        app.cleanup_ctx.append(console.recording)
        app.router.add_get("/cluster", console.page)
        app.router.add_post("/cluster/{name}", console.answer)


class _Console:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._config = site.config
        self._access = Access(site.config)
        self._watch = ClusterWatch(self._admin)
        self._answers = SharedAnswers()
        self._listeners = asyncio.Semaphore(LISTENERS_MAX)

    def _admin(self) -> Admin:
        return self._site.admin or open_admin(self._config)

    async def recording(self, _: web.Application) -> AsyncIterator[None]:
        task = asyncio.create_task(self._watch.record())
        yield
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task

    async def page(self, request: web.Request) -> web.Response:
        return self._site.files.page(request, "cluster.html")

    async def answer(self, request: web.Request) -> web.StreamResponse:
        name = request.match_info["name"]
        try:
            if name == "login":
                credentials, address = await _body(request, _Login), visitor_address(request, self._config.web)
                return _json({"token": await self._access.log_in(credentials.user, credentials.password, address)})
            login = await self._access.admit(_token(request))
            if name == "listen":
                return await self._listen(request, login)
            return _json(await self._document(name, request, login))
        except AccessDenied as error:
            status = 403 if TOKEN_HEADER in request.headers else 401
            return _json({"error": str(error), "users": not (await self._access.gate()).is_open}, status)
        except FilterError as error:
            return _json({"error": error.reason, "position": error.position}, 400)
        except (msgspec.DecodeError, UnicodeDecodeError, RejectedError) as error:
            return _json({"error": str(error)}, 400)
        except (KittiwakeError, OSError) as error:
            return _json({"error": str(error)}, 503)

    async def _document(self, name: str, request: web.Request, login: Session | None) -> Document:
        match name:
            case "about":
                return await self._about(login)
            case "logout":
                self._access.log_out(_token(request))
                return {}
            case "status":
                status = await self._watch.status()
                return {key: status[key] for key in ("state", "lost")}
            case "overview":
                return await self._watch.cluster()
            case "size":
                return await self._watch.size()
            case "clients":
                wanted = await _body(request, _Clients)
                return await self._watch.clients(wanted.prefix, wanted.order)
            case "payloads":
                return await self._watch.payloads()
            case "try":
                return await trying.tried((await _body(request, _Try)).text, self._config, self._sample)
            case "find":
                search = await _body(request, _Find)
                return await why.find(search.text, search.before, self._config)
            case "why":
                return await self._why(await _body(request, _Why))
        raise web.HTTPNotFound(text=f"the console has no request {name[:100]!r}")

    async def _about(self, login: Session | None) -> Document:
        """Return the static settings that the console page needs.

        `option` is the --config option that selects this cluster on the command line.
        """
        config, gate = self._config, await self._access.gate()
        is_alone = len(await asyncio.to_thread(running)) < 2
        return {
            "name": config.name,
            "user": login and login.user,
            "listens_as": None if login or gate.is_open else config.web.user,
            "grafana": config.web.grafana,
            "output": "none" if config.output.path is None else "all" if config.output.all else "matched",
            "output_delay_s": config.output.commit_age_s,
            "option": "" if is_alone else f" --config {shlex.quote(str(config.directory.absolute()))}",
        }

    async def _sample(self) -> list[SeenPublication]:
        return await self._answers.get("sample", lambda: trying.last_publications(self._config), SAMPLE_KEPT_S)

    async def _why(self, asked: _Why) -> Document:
        if (row := asked.row) is None:
            publication, recipients = why.pasted(asked.line, self._config), None
        else:
            publication, recipients = await self._answers.get(row, lambda: read_row(self._config, *row), 30)
        document: Document = {"publication": publication.shown()}
        if recipients is not None:
            document |= {"recipients": recipients.clients[:RECIPIENTS_SHOWN], "matched_for": len(recipients.clients)}
        if asked.client:
            document["way"] = await why.way_to(
                self._admin(), self._config, publication, recipients, asked.client, asked.number
            )
        return document

    async def _listen(self, request: web.Request, login: Session | None) -> web.StreamResponse:
        """Stream a filter's live matches as JSON lines, subscribing as the logged-in user."""
        parsed, rule = trying.read_text((await _body(request, _Try)).text, self._config)
        client_id = f"console-{secrets.token_hex(3)}"
        if login is not None:
            options = {"client_id": f"/{client_id}", "user": login.user, "password": login.request.password}
        elif (await self._access.gate()).is_open:
            options = {"client_id": client_id}
        else:
            options = {"client_id": f"{prefix_of(self._config.web.user)}/{client_id}"}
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
                    await trying.listen(self._site.connect(**options), parsed, rule, send)
                except KittiwakeError as error:
                    await response.write(msgspec.json.encode({"error": str(error)}) + b"\n")
        return response


def _token(request: web.Request) -> str:
    return request.headers.get(TOKEN_HEADER, request.headers.get("Authorization", "").removeprefix("Bearer "))


async def _body(request: web.Request, kind: type[T]) -> T:
    return msgspec.json.decode(await request.read() or b"{}", type=kind)


def _json(document: Document, status: int = 200) -> web.Response:
    headers = NO_STORE | {"WWW-Authenticate": "Bearer"} if status == 401 else NO_STORE
    body = msgspec.json.encode(document)
    return web.Response(body=body, status=status, headers=headers, content_type="application/json")
