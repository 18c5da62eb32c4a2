"""Reads the headers, parameters and body of an NGSI-v2 request, and builds responses."""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from aiohttp import web

from actors.services.ngsi.entities import Entities
from actors.services.ngsi.subscriptions import Subscriptions
from actors.services.web.api.logins import Caller
from actors.services.web.bodies import check_containers, list_response
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.rendering import Form
from cluster.ngsi.syntax import service_name, service_paths

JSON: Final = "application/json"
TEXT: Final = "text/plain"
LIMIT_MAX: Final = 1000
FORMS: Final[tuple[Form, ...]] = ("normalized", "keyValues", "values", "unique")
OPTIONS: Final = frozenset(
    (*FORMS, "count", "append", "upsert", "forcedUpdate", "overrideMetadata", "noAttrDetail")
) | {"flowControl", "skipForwarding"}
"""The last two need no code: updates always wait for their notifications to be queued, and nothing is forwarded."""


class Call:
    """An authenticated request, and the parts of the server that handle it. Methods raise NgsiError.

    Attributes:
        paths: The service paths in the request's header. If there are none, a query applies to all paths.
        weight: How many publications the request counts as, for the role's rate limit.
    """

    def __init__(
        self,
        request: web.Request,
        body: bytes,
        caller: Caller,
        correlator: str,
        entities: Entities,
        subscriptions: Subscriptions,
    ) -> None:
        self.request = request
        self.body = body
        self.caller = caller
        self.permission = caller.permission
        self.correlator = correlator
        self.entities = entities
        self.subscriptions = subscriptions
        self.weight = 1
        self.service = service_name(request.headers.get("Fiware-Service", ""))
        self.paths = service_paths(request.headers.get("Fiware-ServicePath", ""))
        self.options = frozenset(self.names("options"))
        if unknown := self.options - OPTIONS:
            raise NgsiError(f"unknown option {min(unknown)[:64]!r}")
        forms = [form for form in FORMS if form in self.options]
        if len(forms) > 1 and forms != ["values", "unique"]:
            raise NgsiError(f"the options {' and '.join(forms)} exclude each other")
        self.form: Form = forms[-1] if forms else "normalized"

    @property
    def write_paths(self) -> tuple[str, ...]:
        """The single service path of an update, `/` by default."""
        if len(self.paths) > 1 or any(path.endswith("#") for path in self.paths):
            raise NgsiError("the Fiware-ServicePath of an update must be one path, without #")
        return self.paths or ("/",)

    def names(self, parameter: str) -> list[str]:
        """Return the items of a comma-separated parameter."""
        text = self.request.query.get(parameter)
        return [] if text is None else text.split(",")

    def record(self) -> Any:
        """Return the body, which describes one entity or subscription, or a part of one."""
        return self.storable(self.json())

    def storable[T](self, value: T) -> T:
        """Return a part of the body, unless it is too large to be stored. Validating it would take much longer."""
        limit = self.subscriptions.config.client_limits.string_bytes
        if len(self.body) > limit and (size := len(msgspec.json.encode(value))) > limit:
            reason = f"an entity or subscription takes {size} bytes as JSON, the limit is {limit}"
            raise NgsiError(reason, "RequestEntityTooLarge")
        return value

    def json(self) -> Any:
        if self.content_type() != JSON:
            raise NgsiError(f"the Content-Type must be {JSON}", "UnsupportedMediaType")
        return decode_json(self.body)

    def content_type(self) -> str:
        if not self.body:
            raise NgsiError("the request has no body", "ContentLengthRequired")
        return self.request.content_type

    def accepted(self, *types: str) -> str:
        """Return the one of `types` that the Accept header prefers."""
        best, best_quality = None, 0.0
        for entry in (self.request.headers.get("Accept") or "*/*").replace(" ", "").split(","):
            name, _, parameters = entry.partition(";")
            text = parameters.partition("q=")[2].partition(";")[0]
            quality = float(text) if text.replace(".", "", 1).isdecimal() else 1.0
            match = next((one for one in types if name in (one, "*/*", f"{one.partition('/')[0]}/*")), None)
            if match is not None and quality > best_quality:
                best, best_quality = match, quality
        if best is None:
            raise NgsiError(f"the Accept header must allow {' or '.join(types)}", "NotAcceptable")
        return best

    def window(self) -> slice:
        """Return the part of a list that `offset` and `limit` select."""
        offset, limit = self._number("offset", 0, 2**31), self._number("limit", 20, LIMIT_MAX)
        return slice(offset, offset + limit)

    async def page[T](self, items: Sequence[T], render: Callable[[T], Any]) -> web.Response:
        """Return the requested page of a list, and with `options=count` the length of the list."""
        window = self.window()
        self.accepted(JSON)
        response = await list_response(items[window], render)
        if "count" in self.options:
            response.headers["Fiware-Total-Count"] = str(len(items))
        return response

    def reply(self, value: object) -> web.Response:
        self.accepted(JSON)
        return json_response(value)

    def _number(self, parameter: str, default: int, most: int) -> int:
        text = self.request.query.get(parameter, str(default))
        if not text.isdecimal() or len(text) > 10 or int(text) > most:
            raise NgsiError(f"{parameter} is {text[:64]!r}; it must be a whole number from 0 to {most}")
        return int(text)


class Route(NamedTuple):
    """A route, and the query parameters that it accepts besides `options`."""

    method: str
    path: str
    handler: Callable[[Call], Coroutine[Any, Any, web.Response]]
    parameters: tuple[str, ...] = ()

    @property
    def writes(self) -> bool:
        return self.method != "GET" and self.path != "/v2/op/query"


def decode_json(body: bytes) -> Any:
    check_containers(body)
    try:
        return msgspec.json.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise NgsiError(f"the body is not valid JSON: {error}", "ParseError") from None


def json_response(value: object, status: int = 200, headers: Mapping[str, str] | None = None) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), status=status, headers=headers, content_type=JSON)
