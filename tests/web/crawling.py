"""Asks every route of a web server as one visitor, and collects the values, positions and alarms in the answers.

The routes come from the server's own tables. A new one is asked too, and fails the caller's test if it needs parameters
that are not listed here.
"""

import asyncio
import contextlib
import json
import re
from collections import defaultdict
from itertools import product

import aiohttp
import msgspec

from actors.services.web.portal.positions import POSITION
from actors.services.web.server import make_app
from actors.services.web.site import Site

WITHOUT_READINGS = {
    *("POST /login", "DELETE /login", "POST /{name}", "PUT /push", "PATCH /push", "DELETE /push"),
    *("POST /v1/publish", "POST /v1/topics/{topic}", "POST /v1/things-stack{event_path}", "POST /v1/chirpstack"),
    *("POST /v1/tickets", "GET /{digest}/{name}", "GET /{name}"),
}
"""Logins, publishing, static files and a redirect."""
CONSOLE = "POST /cluster/{name}"
PARALLEL = 6  # below the server's limits on concurrent requests
QUIET_S = 0.1
"""An event stream has no end, so it is read until it is quiet for this long, and for longer in each crawl."""


def routes_of(config):
    """Return the paths of the server's GET routes, and the console's table."""
    app = make_app(Site(config, connect=None))
    routes = {f"{one.method} {one.resource.canonical}": one for one in app.router.routes()}
    asked = {name for name in routes if not name.startswith(("HEAD", "OPTIONS"))} - WITHOUT_READINGS - {CONSOLE}
    unknown = [name for name in asked if not name.startswith("GET ") or "{" in name]
    assert not unknown, f"ask {unknown} in `Crawler`, or add them to WITHOUT_READINGS"
    return sorted(name.removeprefix("GET ") for name in asked), routes[CONSOLE].handler.__self__._routes


def facts_in(text, secrets):
    """Return those of the secret numbers and words that occur in a text, and its alarms as (condition, station)."""
    words = re.findall(r"\d+\.\d+|[a-z]+-[a-z0-9]+", text)
    found = {float(word) if word[0].isdigit() else word for word in words} & secrets

    def note_alarm(entry):
        if isinstance(condition := entry.get("condition"), str):
            stations = re.findall(r"[a-z]+-\d\b", str([entry.get(key) for key in ("station", "truck", "device")]))
            found.update((condition, station) for station in stations)
        return entry

    for line in text.splitlines():
        with contextlib.suppress(ValueError):
            json.loads(line.removeprefix("data:"), object_hook=note_alarm)
    return found


def each(**choices):
    return [dict(zip(choices, values, strict=True)) for values in product(*choices.values())]


class Crawler:
    """One visitor of one server. `subjects` has the `devices`, `quantities` and `conditions` to ask about."""

    def __init__(self, http, user, routes, subjects):
        self.http, self.user = http, user
        self._paths, self._console = routes
        self._subjects = subjects
        self._token = ""
        self._crawls = 0
        self._turns = asyncio.Semaphore(PARALLEL)

    async def log_in(self):
        """Log in where the settings allow it."""
        if self.user is None:
            return
        credentials = {"user": self.user, "password": self.user[::-1]}
        self._token = (await (await self.http.post("/cluster/login", json=credentials)).json()).get("token", "")
        await self.http.post("/login", json=credentials)

    async def crawl(self):
        """Return the answers by route."""
        answers = defaultdict(list)
        self._crawls += 1

        async def ask(route, request, *arguments):
            async with self._turns:
                answers[route].append(await request(*arguments))

        queries = self._queries()
        await asyncio.gather(*(ask("/live", self._live, one) for one in [*self._subjects["quantities"], POSITION]))
        await asyncio.gather(
            *(ask(path, self._get, path, query) for path in self._paths for query in queries.get(path, [{}])),
            *(
                ask(f"/cluster/{name}", self._post, name, body)
                for name, route in self._console.items()
                for body in self._bodies(route)
            ),
        )
        return {route: "\n".join(texts) for route, texts in answers.items()}

    def _queries(self):
        devices, quantities, conditions = (self._subjects[name] for name in ("devices", "quantities", "conditions"))
        filters = ["exists truck", "exists condition"]
        return {
            "/live": [],  # see `_live`
            "/history": each(station=devices, quantity=quantities),
            "/history.csv": each(station=devices, quantity=quantities),
            "/track": each(station=devices),
            "/alarms": each(quantity=quantities, limit=[500], hours=[0, 1]),
            "/coverage": each(quantity=quantities),
            "/zones": each(condition=conditions),
            "/conditions": [{}, {"brief": ""}, *each(station=devices)],
            "/v1/latest": [
                *each(filter=filters),
                *each(since=["30m", "1d"], per=["truck", "time"], partial=["true"], current=["true", "false"]),
            ],
            "/v1/events": [
                *each(filter=filters, initial=["valid"]),
                *each(filter=filters, since=["30m"], partial=["true"]),
            ],
        }

    def _bodies(self, route):
        if route.changes or not route.for_all or self.user is None:  # the latter two are refused, whatever the body
            return [] if route.changes else [{}]
        choices = {
            "device": self._subjects["devices"],
            "name": self._subjects["conditions"],
            "names": [[*self._subjects["quantities"], "lat"]],
            "text": ["exists truck then when temp > 500 per truck"],
        }
        fields = [one.name for one in msgspec.structs.fields(route.body) if one.required or one.name == "names"]
        return each(**{name: choices[name] for name in fields})

    async def _get(self, path, query):
        is_api = self.user is not None and path.startswith("/v1/")
        headers = {"Authorization": aiohttp.encode_basic_auth(self.user, self.user[::-1])} if is_api else {}
        async with self.http.get(path, params=query, headers=headers) as answer:
            if answer.content_type == "text/event-stream":
                return await _until_quiet(answer.content, QUIET_S * self._crawls)
            text = await answer.text()
        assert answer.status != 500, (path, query)
        assert answer.status != 400 or query, f"add the parameters of {path} to `_queries`: {text}"
        return text

    async def _post(self, name, body):
        async with self.http.post(f"/cluster/{name}", json=body, headers={"X-Kittiwake-Token": self._token}) as answer:
            assert answer.status != 500, (name, body)
            assert answer.status == 403 or (self.user and self._console[name].for_all), name
            return await answer.text()

    async def _live(self, quantity):
        frames = []
        with contextlib.suppress(aiohttp.WSServerHandshakeError, ConnectionError):  # refused, or the role has changed
            async with self.http.ws_connect("/live") as websocket:
                await websocket.send_json({"ask": 1, "quantity": quantity})
                async for message in websocket:
                    frames.append(str(message.data))
                    if '"all":' in frames[-1]:
                        break
        return "\n".join(frames)


async def _until_quiet(stream, quiet_s):
    received = b""
    with contextlib.suppress(TimeoutError):
        while chunk := await asyncio.wait_for(stream.readany(), quiet_s):
            received += chunk
    return received.decode(errors="replace")
