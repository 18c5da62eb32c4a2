"""The costly requests that `costs.py` sends: for each route and port, the shapes that cost the most per byte.

`size` is a request's approximate size in bytes. The user `ana` has a role with filters, which is the slower path.
"""

import base64
import gzip
import json
import re
import struct
from collections.abc import Iterator
from itertools import count
from typing import NamedTuple
from urllib.parse import quote

import msgspec

from actors.services.ngsi import entity_routes, subscription_routes
from actors.services.web.api import routes as api
from bench.hostile.attacks import costly_filters
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, Properties, PublishPacket, SubscribePacket, TopicRequest
from cluster.wire import frames
from cluster.wire.codec import encode_frame

ROLES = {
    "ana": {"publish": "missing secret", "receive": "missing secret"},
    "eva": {"publish": "missing secret"},
    "bob": {"receive": 'tenant == "bob"'},
    "web": {"receive": "all"},
}
"""Each user has the role of the same name, and its name as its secret."""
PAGES = ("", "login", "cluster", "about", "live", "alarms", "conditions", "coverage", "history", "history.csv", "track")
CONSOLE = (
    *("login", "about", "status", "overview", "size", "clients", "payloads", "try", "find", "why", "listen"),
    *("health", "sinks", "sink-test", "sink-resend", "devices", "device", "device-chart", "device-message"),
    *("alarms", "alarm-acknowledge", "alarm-history", "alarm-mute", "alarm-unmute", "conditions", "condition-remove"),
    *("device-csv", "device-attributes", "device-retire", "condition-trial-progress"),
    *("device-readings", "alarm-history-csv", "alarm-selection"),
)
DRAFTS = ("condition-check", "condition-trial", "condition-save")
_UPGRADE = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13"} | {
    "Sec-WebSocket-Key": "MDEyMzQ1Njc4OWFiY2RlZg=="
}


class Case(NamedTuple):
    port: str
    route: str
    shape: str
    parts: list[bytes]
    """What to send on one connection. Each part waits for a reply to the previous one."""
    before: tuple[bytes, ...] = ()
    """HTTP requests that prepare the server's state, and are not measured."""


def http(route: str, body: bytes = b"", headers: dict[str, str] | None = None, user: str = "ana") -> bytes:
    fields = {"Host": "127.0.0.1", "Content-Type": "application/json", "Content-Length": str(len(body))}
    if user:
        fields["Authorization"] = "Basic " + base64.b64encode(f"{user}:{user}".encode()).decode()
    lines = "".join(f"{name}: {value}\r\n" for name, value in (fields | (headers or {})).items() if value)
    return f"{route} HTTP/1.1\r\n{lines}\r\n".encode() + body


def _json(document: object) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()


def _repeated(item: bytes, size: int, most: int = 1 << 30) -> bytes:
    return b"[" + b",".join([item] * min(size // (len(item) + 1), most)) + b"]"


def _members(size: int, value: bytes = b"1") -> bytes:
    return b"{" + b",".join(b'"%x":%b' % (n, value) for n in range(size // (len(value) + 9))) + b"}"


def _documents(size: int) -> dict[str, bytes]:
    """Return JSON objects with as many parts as possible."""
    return {
        "empty objects": b'{"a":%b}' % _repeated(b"{}", size),
        "nested lists": b'{"a":%b}' % _repeated(b"[" * 12 + b"]" * 12, size),
        "lists": b'{"a":%b}' % _repeated(b"[1,2,3,4]", size),
        "numbers": b'{"a":%b}' % _repeated(b"1", size),
        "members": _members(size),
        "long names": b'{"%b":%b}' % (b"n" * (size // 2), _members(size // 2, b"{}")),
        "depth": b'{"a":' * (size // 5),
    }


def _any_route(port: str, routes: list[str], size: int, headers: dict[str, str]) -> Iterator[Case]:
    """Yield the requests that need no knowledge of a route."""
    gzipped = headers | {"Content-Encoding": "gzip"}
    bomb = gzip.compress(b" " * 10_000_000) * max(size // 10_000, 1)
    documents = _documents(size)
    for route in routes:
        line = re.sub(r"\{[^}]*\}", "a", route)
        yield Case(port, route, "gzip bomb", [http(line, bomb, gzipped)])
        if not route.startswith(("GET", "DELETE")):
            for shape, body in documents.items():
                yield Case(port, route, shape, [http(line, body, headers)])
    route, lines = routes[0], min(size // 8000, 120)
    chunked = {"Content-Length": "", "Transfer-Encoding": "chunked"}
    forwarded = f"\r\nX-Forwarded-For: {'1.1.1.1,' * 1000}" * lines
    for shape, request in {
        "gzip bomb, no login": http(route, bomb, gzipped, ""),
        "empty gzip members": http(route, gzip.compress(b"") * (size // 20), gzipped),
        "chunks of one byte": http(route, b"1\r\n \r\n" * (size // 6) + b"0\r\n\r\n", chunked),
        "long headers": http(route, b"{}", {"Accept": "a," * 4000 + forwarded}),
        "pipelined": http("GET /none") * (size // 140),
    }.items():
        yield Case(port, route, shape, [request])


def web_cases(size: int, key: str) -> Iterator[Case]:
    routes = [f"{one.method} {one.path}" for one in api.ROUTES] + [f"GET /{page}" for page in PAGES]
    routes += ["POST /login", "DELETE /login", "GET /v1/openapi.json", "GET /0123456789ab/{name}"]
    routes += [f"POST /cluster/{name}" for name in CONSOLE + DRAFTS]
    console = {"X-Kittiwake-Token": key}
    yield from _any_route("web", routes, size, console)
    keyed, row = "?valid_for=1s&key=", _json({f"{n:x}": 1 for n in range(250)})
    for shape, query, body in (
        ("tiny readings", "", _repeated(b'{"a":1}', size, 10_000)),
        ("wide readings", "", _repeated(row, size)),
        ("readings with lists", "", _repeated(b'{"a":%b}' % _repeated(b"1", 90), size, 10_000)),
        ("lines", "", b"{}\n" * (size // 3)),
        ("keys", keyed + "{a}", _repeated(b'{"a":1}', size, 10_000)),
        ("long key template", keyed + "{a}" * 2600, _repeated(b'{"a":""}', size, 10_000)),
        ("long keys", keyed + "{a}" * 2600, _repeated(_json({"a": "x" * (size // 17)}), size)),
    ):
        yield Case("web", "POST /v1/publish", shape, [http(f"POST /v1/publish{query}", body)])
    for shape, body in _payloads(size).items():
        yield Case("web", "POST /v1/topics/{topic}", shape, [http("POST /v1/topics/a", body, {"Content-Type": ""})])
    ids = {"end_device_ids": {"device_id": "d", "application_ids": {"application_id": "a"}}}
    ids |= {"deviceInfo": {"applicationId": "a", "devEui": "d"}}
    for route, member in (("things-stack", b'"uplink_message":{"decoded_payload":%b}'), ("chirpstack", b'"object":%b')):
        body = b"%b,%b}" % (_json(ids)[:-1], member % _members(size))
        yield Case("web", f"POST /v1/{route}", "wide uplink", [http(f"POST /v1/{route}", body)])
    for number, text in enumerate(costly_filters()[:: 1 if size > 100_000 else 8]):
        for route in ("GET /v1/latest", "GET /v1/events"):
            yield Case("web", route, f"filter {number}", [http(f"{route}?filter={quote(text)[:8000]}")])
        route = "POST /cluster/try"
        yield Case("web", route, f"filter {number}", [http(route, _json({"text": text}), console)])
        draft = _json({"name": f"c{number}", "text": f"{text} then when a > 1 per b"})
        for route in (f"POST /cluster/{name}" for name in DRAFTS):
            yield Case("web", route, f"filter {number}", [http(route, draft, console)])
    # Refusals throttle their user for over a minute, and a throttled user's later requests would seem cheap.
    refused = http("POST /v1/publish", _repeated(b'{"secret":1}', size // 10), user="eva")
    yield Case("web", "POST /v1/publish", "refused", [refused])
    yield Case("web", "GET /live", "pings", [http("GET /live", b"", _UPGRADE), b"\x89\x80\0\0\0\0" * (size // 6)])


def _payloads(size: int) -> dict[str, bytes]:
    return {
        "batch": _repeated(b'{"a":1}', size),
        "wide batch": _repeated(_members(size // 100 - 20), size),
        "SenML": _repeated(b'{"n":"a","v":1}', size),
        "line protocol": b"m,t=1 v=1\n" * (size // 10),
        "wide line": b"m " + b",".join(b"f%x=1" % n for n in range(size // 9)),
        "Ultralight": b"a|1|" * (size // 4) + b"a|1",
        "CBOR": b"\xa1\x61a\x9a" + struct.pack(">I", size) + b"\xa0" * size,
        "MessagePack": b"\x81\xa1a\xdd" + struct.pack(">I", size) + b"\x80" * size,
    }


def ngsi_cases(size: int, endpoint: str) -> Iterator[Case]:
    routes = [f"{one.method} {one.path}" for one in (*entity_routes.ROUTES, *subscription_routes.ROUTES)]
    routes.sort(key=lambda route: route != "POST /v2/entities")
    services, scale = count(), size / 1e6

    def case(shape: str, line: str, body: bytes, *before: tuple[str, bytes, str]) -> Case:
        service = {"Fiware-Service": f"s{next(services)}"}
        preparing = tuple(http(line, body, service, user) for line, body, user in before)
        return Case("ngsi", line.partition("?")[0], shape, [http(line, body, service)], preparing)

    def entities(most: int, **values: object) -> bytes:
        number = min(most, size // len(_json({"id": "e1000", **values})) - 1)
        return _json({"actionType": "append", "entities": [{"id": f"e{n}", **values} for n in range(number)]})

    def subscription(selectors: list[dict[str, str]], q: str = "a", **custom: object) -> bytes:
        subject = {"entities": selectors, "condition": {"expression": {"q": q}}}
        return _json({"subject": subject, "notification": {"httpCustom": {"url": endpoint, **custom}}})

    update, subscribe = "POST /v2/op/update?options=keyValues", "POST /v2/subscriptions"
    create, everything = "POST /v2/entities?options=keyValues", [{"idPattern": ".*"}]
    for generic in _any_route("ngsi", routes, size, {}):
        yield generic._replace(before=(http(f"{create},upsert", b'{"id":"a","a":1}'),))
    for shape, body in _documents(size).items():
        yield case(shape, create, b'{"id":"a",' + body[1:])
    yield case("long dotted names", create, b'{"id":"a","a":{"%b":%b}}' % (b"n" * 240, _members(size)))
    yield case("tiny entities", update, entities(int(5000 * scale), a=1))
    yield case("wide entities", update, entities(5000, **{f"{n:x}": 1 for n in range(200)}))
    yield case("entities with lists", update, entities(5000, a=[1] * int(20_000 * scale)))
    large: tuple[str, bytes, str] = (create, _json({"id": "a", "a": "x" * 20_000, "b": [1] * 10_000}), "ana")
    repeated = {"actionType": "update", "entities": [{"id": "a", "a": n} for n in range(int(300 * scale))]}
    yield case("one large entity, repeated", update, _json(repeated), large)
    patterns = [{"idPattern": f".*a.{{20}}x{n}"} for n in range(64)]
    unicode = [{"idPattern": f"\\pL{{9}}x{n}"} for n in range(64)]
    yield case("patterns", subscribe, subscription(unicode))
    yield case("patterns", "POST /v2/op/query", _json({"entities": unicode[::-1], "expression": {"q": "a~=b;" * 64}}))
    yield case("selectors", subscribe, subscription([{"id": f"e{n}"} for n in range(size // 17)]))
    yield case("selectors", "POST /v2/op/query", _json({"entities": [{"id": f"e{n}"} for n in range(size // 200)]}))
    coords = {"georel": "coveredBy", "geometry": "polygon", "coords": "1,1;1,2;2,2;" * (size // 12) + "1,1"}
    yield case("corners", "POST /v2/op/query", _json({"expression": coords}))
    for user, whose in (("bob", "another tenant's"), ("ana", "own")):
        subscribed = [(subscribe, subscription(patterns), user)] * int(500 * scale)
        yield case(f"{whose} patterns", update, entities(10, a=1), *subscribed)
    searching = [(subscribe, subscription(everything, "a~=x.{18}$;" * 63 + "b"), "ana")] * int(100 * scale)
    yield case("searches in long text", create, large[1], *searching)
    for field, template in (("payload", "${a}" * 256), ("json", ["${a}"] * 256), ("headers", {"a": "${a}" * 256})):
        macros = [(subscribe, subscription(everything, "a", **{field: template}), "ana")] * 2
        yield case(f"macros in {field}", update, entities(16, a="x" * (size // 33)), *macros)
    stored = [(update, entities(20, a=[1] * (size // 50), type=f"t{n}"), "ana") for n in range(int(50 * scale))]
    yield case("large page", "GET /v2/entities?limit=1000&orderBy=a&options=unique", b"", *stored)


def broker_cases(size: int) -> Iterator[Case]:
    for port in ("client", "mqtt", "metrics", "ready"):
        yield Case(port, "any", "zeros", [bytes(size)])
        yield Case(
            port, "any", "long headers", [http("GET /metrics", b"", {f"a{n}": "a" * (size // 90) for n in range(90)})]
        )
    numbers = count()

    def sdk(*sent: frames.Frame) -> list[bytes]:
        hello = frames.Hello(frames.VERSION, f"/{next(numbers)}", 1, 1024, user="ana", password="ana")
        return [encode_frame(hello), b"".join(map(encode_frame, sent))]

    def publish(one: bytes, most: int) -> frames.Frame:
        number = min(most, size // (len(one) + 4))
        return frames.Publish(1, frames.ACKNOWLEDGE_MATCHED, struct.pack("<I", len(one)) * number, one * number)

    texts = costly_filters()
    wide = msgspec.msgpack.encode({f"{n:x}": 1 for n in range(250)})
    yield Case("client", "publish", "wide readings", sdk(publish(wide, 1000)))
    yield Case(
        "client",
        "publish",
        "empty objects",
        sdk(publish(b"\xdd" + struct.pack(">I", size - 9) + b"\x80" * (size - 9), 1)),
    )
    subscribing = (frames.Subscribe(n, n, texts[n % len(texts)], "block") for n in range(size // 5000))
    yield Case("client", "subscribe", "filters", sdk(*subscribing))
    yield Case("client", "pong", "tiny frames", sdk(*[frames.Pong()] * (size // len(encode_frame(frames.Pong())))))

    def login() -> bytes:
        return encode(ConnectPacket(version=5, client_id=f"m{next(numbers)}", username="ana", password=b"ana"), 5)

    for shape, payload in (_documents(size) | _payloads(size)).items():
        yield Case("mqtt", "PUBLISH", shape, [login(), encode(PublishPacket("a", payload), 5)])
    properties = Properties(user_property=(("a", "b"),) * (size // 7))
    filters = tuple(TopicRequest(f"a/+/{n:x}") for n in range(size // 12))
    for route, shape, data in (
        ("PUBLISH", "tiny messages", encode(PublishPacket("a", b"1"), 5) * (size // 7)),
        ("PUBLISH", "properties", encode(PublishPacket("a", b"1", properties=properties), 5)),
        ("SUBSCRIBE", "filters", encode(SubscribePacket(1, filters), 5)),
        ("PINGREQ", "pings", b"\xc0\0" * (size // 2)),
    ):
        yield Case("mqtt", route, shape, [login(), data])
    for shape, frame in (("pings", b"\x89\x80\0\0\0\0"), ("empty messages", b"\x82\x80\0\0\0\0")):
        yield Case("mqtt", "WebSocket", shape, [http("GET /mqtt", b"", _UPGRADE), frame * (size // 6)])
