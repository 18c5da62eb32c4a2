"""How a screen declares its requests, and the one guard through which every change passes."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass
from typing import Annotated, Any

import msgspec
from aiohttp import web

from actors.broker.process.logs import AUDIT
from actors.services.web.console.access import ROLE, Caller, Forbidden
from actors.services.web.guard import visitor_address
from cluster.admin import acting_for
from cluster.messages.documents import Document

Name = Annotated[str, msgspec.Meta(max_length=256)]

log = logging.getLogger("kittiwake.web")


class Body(msgspec.Struct, forbid_unknown_fields=True):
    """The base class of the requests' JSON bodies."""


@dataclass(frozen=True, slots=True)
class Route:
    """One request of the console. Only operators may make it, unless `for_all` is set."""

    answer: Callable[[Caller, Any], Awaitable[Document]]
    """Called with the caller and the decoded body."""
    body: type[Body] = Body
    _: KW_ONLY
    for_all: bool = False
    """Whether restricted users may make it too. `answer` must then apply the caller's permission."""
    changes: bool = False
    """Whether it changes anything. Its body is then logged, and must not hold secrets."""
    coordinator_logs: bool = False
    """Whether the coordinator logs the change, so that only a failure is logged here."""

    async def serve(self, request: web.Request, caller: Caller) -> Document:
        """Check and answer a request. A change is logged with its outcome, even if it is refused."""
        if not self.changes:
            self._check_role(caller)
            return await self.answer(caller, await body_of(request, self.body))
        address = visitor_address(request, caller.site.config.web)
        change = f"{request.match_info['name']} by {caller.name!r} from {address}"
        try:
            _check_same_origin(request)
            self._check_role(caller)
            body = await body_of(request, self.body)
            change += f", {body!r:.2000}"  # repr escapes line breaks, so a name cannot forge a line of the log
            with acting_for(f"{caller.name} from {address} (console)"):
                document = await self.answer(caller, body)
        except (Exception, asyncio.CancelledError) as error:
            log.warning("console: %s: failed: %.500r", change, error)
            raise
        if not self.coordinator_logs:
            log.info("console: %s: done", change, extra=AUDIT)
        return document

    def _check_role(self, caller: Caller) -> None:
        if not self.for_all:
            require_operator(caller)


def require_operator(caller: Caller) -> None:
    if not caller.is_operator:
        raise Forbidden(f"this needs the role {ROLE} with `receive: all`")


def _check_same_origin(request: web.Request) -> None:
    """Refuse what another site's page could have sent, even if a proxy adds the token to every request.

    A browser sends JSON to another origin only after a preflight request, which this server never grants.
    """
    if request.headers.get("Sec-Fetch-Site", "same-origin") != "same-origin":
        raise Forbidden("changes are accepted only from the console's own page")
    if request.content_type != "application/json":
        raise Forbidden("a change needs the header `Content-Type: application/json`")


async def body_of(request: web.Request, kind: type[Body]) -> Any:
    return msgspec.json.decode(await request.read() or b"{}", type=kind)
