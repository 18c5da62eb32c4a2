"""Builds the HTTP request that notifies a subscription's endpoint of a change.

A macro such as `${temperature}` in `httpCustom` is replaced once, and its value is escaped for a URL, a header or JSON.
A value can therefore not change the structure of the request.
"""

import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote, urlencode

import msgspec

from cluster.ngsi.changes import Change
from cluster.ngsi.entity import Attribute
from cluster.ngsi.errors import NgsiError, unsupported
from cluster.ngsi.rendering import Form, rendered, selected
from cluster.ngsi.subscription import Http, HttpCustom, NotificationSettings, Subscription

MACROS_MAX: Final = 256
INSERTED_CHARACTERS: Final = 256 << 10
"""Maximum total length of the values that macros insert into a request, unless twice the entity is longer."""
_MACRO: Final = re.compile(r"\$\{([^{}]*)\}")
_NAME: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_HEADER: Final = re.compile(r"[\w.-]+", re.ASCII)
_FIXED_HEADERS: Final = ("host", "content-length", "transfer-encoding", "connection", "upgrade", "expect")
_ALWAYS_CHANGED: Final = ("alterationType", "dateCreated", "dateModified")
_FORMS: Final[dict[str, Form]] = {"keyValues": "keyValues", "simplifiedKeyValues": "keyValues", "values": "values"}


class Request(NamedTuple):
    method: str
    url: str
    headers: dict[str, str]
    body: bytes


def example_url(endpoint: Http) -> str:
    """Validate an endpoint's templates, and return its URL with a placeholder for each macro."""
    if not isinstance(endpoint, HttpCustom):
        return endpoint.url
    if endpoint.json is not None and endpoint.payload is not msgspec.UNSET:
        raise NgsiError("httpCustom may have payload or json, but not both")
    for name in endpoint.headers:
        if "${" in name:
            raise unsupported("macros in the names of headers")
        if not _HEADER.fullmatch(name) or name.lower() in _FIXED_HEADERS:
            raise NgsiError(f"httpCustom.headers cannot set the header {name[:64]!r}")
    if "$" in re.split("[/?]", endpoint.url.partition("://")[2])[0]:
        raise NgsiError("httpCustom.url cannot have a macro in its host or port")
    macros: list[str] = []
    _map_strings([msgspec.to_builtins(endpoint), list(endpoint.qs)], lambda text: macros.extend(_MACRO.findall(text)))
    if len(macros) > MACROS_MAX:
        raise NgsiError(f"httpCustom has {len(macros)} macros, the limit is {MACROS_MAX}")
    for macro in macros:
        if not _NAME.fullmatch(macro) or macro in ("authToken", "true", "false", "null"):
            raise unsupported(f"the macro ${{{macro[:64]}}}; a macro is id, type, service, servicePath or an attribute")
    return _MACRO.sub("x", endpoint.url)


def notification_request(subscription: Subscription, change: Change) -> Request:
    """Raises NgsiError if the entity's values would make the request too large, or lead it to another path."""
    notify, entity = subscription.definition.notification, change.entity
    form = _FORMS.get(notify.attrs_format, "normalized")
    data = rendered(entity, _attributes(notify, change), form, notify.metadata, change)
    is_simplified = notify.attrs_format.startswith("simplified")
    body = msgspec.json.encode(data if is_simplified else {"subscriptionId": subscription.id, "data": [data]})
    headers = {
        "Content-Type": "application/json; charset=utf-8",
        "Accept": "application/json",
        "Fiware-Service": entity.service,
        "Fiware-Servicepath": entity.path,
    }
    request, format = Request("POST", notify.endpoint.url, headers, body), str(notify.attrs_format)
    if (custom := notify.http_custom) is not None:
        request = _customised(request, custom, change)
        format = format if request.body is body else "custom"  # a template may have replaced the body
    headers = request.headers | {"Ngsiv2-Attrsformat": format, "Fiware-Correlator": f"{change.correlator}; cbnotif=1"}
    return request._replace(headers={name: value for name, value in headers.items() if value})


def _attributes(notify: NotificationSettings, change: Change) -> dict[str, Attribute]:
    attributes: dict[str, Attribute] = {}
    for name in notify.attrs or ("*",):
        if found := selected(change.entity, (name,)):
            attributes |= found
        elif name == "alterationType":
            attributes[name] = Attribute("Text", change.alteration)
        elif notify.covered and name != "*":
            attributes[name] = Attribute("None", None)
    if notify.only_changed_attrs:
        updated = change.actions if change.alteration == "entityUpdate" else ()
        kept = {*change.changed, *change.metadata_changed, *updated, *_ALWAYS_CHANGED}
        attributes = {name: one for name, one in attributes.items() if name in kept}
    for name in notify.except_attrs or ():
        attributes.pop(name, None)
    return attributes


def _customised(plain: Request, custom: HttpCustom, change: Change) -> Request:
    entity = change.entity
    values = {"id": entity.id, "type": entity.type, "service": entity.service, "servicePath": entity.path}
    values |= {name: one.value for name, one in entity.attributes.items() if one.value is not None}
    # A template can repeat a large attribute many times, so all its macros share one budget.
    space = limit = max(INSERTED_CHARACTERS, 2 * len(msgspec.json.encode(entity)))

    def inserted(name: str, absent: str | None) -> str:
        nonlocal space
        text = _text(values.get(name, absent))
        if (space := space - len(text)) < 0:
            raise NgsiError(f"the macros would insert more than {limit:,} characters into the request")
        return text

    def filled(
        template: str, escape: Callable[[str], str] = str, decode: Callable[[str], str] = str, absent: str | None = ""
    ) -> str:
        pieces = _MACRO.split(template)  # text and macro names alternate
        return "".join(escape(inserted(one, absent)) if at % 2 else decode(one) for at, one in enumerate(pieces))

    def json_value(template: str) -> Any:
        text = filled(template, absent=None)  # also counts the value of a whole macro
        # A string that is exactly one macro becomes the value with its JSON type, such as a number.
        return values.get(whole[1]) if (whole := _MACRO.fullmatch(template)) else text

    url = filled(custom.url, lambda text: quote(text, safe=":"))
    # Escaping does not help here: `%2E%2E` is a dot segment too. A value has no unescaped slash, so the segments align.
    for written, segment in zip(*(re.split("[?#]", one)[0].split("/") for one in (custom.url, url)), strict=False):
        if segment != written and unquote(segment) in (".", ".."):
            raise NgsiError(f"a macro would make {unquote(segment)!r} a segment of the URL's path")
    parameters = sorted((filled(name), filled(value)) for name, value in custom.qs.items())
    if query := urlencode([pair for pair in parameters if all(pair)], quote_via=quote):
        url += f"{'&' if '?' in url else '?'}{query}"
    headers, body = dict(plain.headers), plain.body
    if custom.json is not None:
        body = msgspec.json.encode(_map_strings(custom.json, json_value))
    # A payload of null asks for no body. An absent or empty one keeps the standard notification.
    elif custom.payload is None:
        headers["Content-Type"], body = "", b""
    elif custom.payload is not msgspec.UNSET and custom.payload:
        headers["Content-Type"] = "text/plain; charset=utf-8"
        body = filled(custom.payload, decode=unquote, absent=None).encode()
    for name, template in custom.headers.items():
        # Only printable ASCII is left unescaped, so a value cannot add a line to the headers.
        headers[name.title()] = re.sub("[^ -~]+", lambda found: quote(found[0]), filled(template, decode=unquote))
    return Request(custom.method or "POST", url, headers, body)


def _text(value: object) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def _map_strings(value: Any, function: Callable[[str], Any]) -> Any:
    """Return a JSON value in which `function` has replaced each string, except the keys of objects."""
    if isinstance(value, dict):
        return {key: _map_strings(one, function) for key, one in value.items()}
    if isinstance(value, list):
        return [_map_strings(one, function) for one in value]
    return function(value) if isinstance(value, str) else value
