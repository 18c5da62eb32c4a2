"""Generates the OpenAPI document from the table of routes and their types."""

from collections.abc import Mapping, Sequence
from importlib.metadata import version
from typing import Any, Final, NamedTuple

import msgspec

from actors.services.web.api.forms import Parameters, Problem, Reading

EVENT_STREAM: Final = "text/event-stream"

_FAILURES: Final = {
    400: "A parameter, the filter or the body is malformed.",
    401: "The login is missing, wrong or has expired.",
    403: "The user's role does not allow the request.",
    404: "There is no such route.",
    408: "The body did not arrive in time.",
    413: "The body is too large, or has too many readings.",
    422: "The cluster refused the request, or some of its readings.",
    429: "Too many requests are in progress. Nothing was published. Repeat it after `Retry-After`.",
    503: "The cluster is unavailable. Repeat the request after `Retry-After`.",
    504: "The cluster did not respond in time. Readings may still be delivered.",
    507: "The readings were delivered, but the disk had no space to store them.",
}


class Route(NamedTuple):
    """One route of the HTTP API."""

    method: str
    path: str
    name: str
    """The operation's id, and the name of the method that handles it."""
    summary: str
    parameters: type[Parameters]
    result: type | str
    """The type of the JSON response, or EVENT_STREAM."""
    bodies: Mapping[str, Mapping[str, Any]] | None = None
    """The JSON Schema of the request body by media type, or None for a route without a body."""
    ignores: bool = False
    """Whether the route answers some valid requests with 204 and does nothing."""


def openapi_document(routes: Sequence[Route]) -> dict[str, Any]:
    """Return the OpenAPI 3.1 description of these routes."""
    results = [Problem, Reading, *(route.result for route in routes if not isinstance(route.result, str))]
    _, schemas = msgspec.json.schema_components(results, ref_template="#/components/schemas/{name}")
    return {
        "openapi": "3.1.0",
        "info": {"title": "Kittiwake", "version": version("kittiwake")},
        "security": [{"basic": []}, {"bearer": []}],
        "paths": {route.path: {route.method.lower(): _operation(route)} for route in routes},
        "components": {
            "schemas": schemas,
            "responses": {str(status): _response(text, Problem) for status, text in _FAILURES.items()},
            "securitySchemes": {scheme: {"type": "http", "scheme": scheme} for scheme in ("basic", "bearer")},
        },
    }


def _operation(route: Route) -> dict[str, Any]:
    fields = msgspec.json.schema(route.parameters)["$defs"][route.parameters.__name__]["properties"]
    parameters = [{"name": name, "in": "query", "schema": _without_null(schema)} for name, schema in fields.items()]
    if "{topic}" in route.path:
        parameters.append(
            {"name": "topic", "in": "path", "required": True, "schema": {"type": "string", "minLength": 1}}
        )
    if isinstance(route.result, str):
        text = "Each unnamed event has a `Reading`. The events `gap` and `failure` have a `Problem`, and `end` nothing."
        success = {"description": text, "content": {route.result: {"schema": {"type": "string"}}}}
    else:
        success = _response(route.result.__doc__ or "", route.result)
    responses = {"200": success, **{str(status): {"$ref": f"#/components/responses/{status}"} for status in _FAILURES}}
    if route.ignores:
        responses["204"] = {"description": "The event is not an uplink, and was ignored."}
    operation = {"operationId": route.name, "summary": route.summary, "parameters": parameters, "responses": responses}
    if route.bodies is not None:
        operation["requestBody"] = {"content": {media: {"schema": schema} for media, schema in route.bodies.items()}}
    return operation


def _without_null(schema: dict[str, Any]) -> dict[str, Any]:
    """Return an optional parameter's schema without the alternative null, which a URL expresses by omission."""
    only: dict[str, Any] = schema["anyOf"][0] if "anyOf" in schema else schema
    return only


def _response(description: str, kind: type) -> dict[str, Any]:
    schema = {"$ref": f"#/components/schemas/{kind.__name__}"}
    return {"description": description, "content": {"application/json": {"schema": schema}}}
