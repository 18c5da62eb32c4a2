"""Sends marked readings into a site by every way in, and searches the bytes of every way out for the marks.

    acme:  SDK, MQTT, wills, HTTP, LoRaWAN webhooks, NGSI, a link, a gateway,
           MQTT over WebSocket*, Sparkplug*, a link from an MQTT broker*, the uplink's `down`*
      -> site -> bolt:  SDK, a worker group, replay, MQTT, $SYS, HTTP, NGSI, a webhook, a link, MQTT over WebSocket*,
                        httpCustom*, the sinks for chat*, Apprise*, Kafka* and PostgreSQL*, a link to an MQTT broker*,
                        a gateway's `down`*, the web page*, Web Push*
                        must lack everything of acme's
              -> city:  the uplink, a gateway's summaries*, links with privacy rules to a cluster and to an MQTT broker*
                        must lack the private values

The ways with a star are left out of a `quick` run. The web page includes its feed, map, alarms, history and
the console's screens for customers.

A seed chooses the roles, the privacy rules, the payload rules, what is retained, and the order. Every message has a
tag, which must reach the city unless the rules withhold the message, so that a site which sends nothing fails too.

The console's screens for operators, the status, the metrics, the logs, the dead letters and the output's files show all
tenants' data by design. They need the role `operator`, the console's key, the machine's own files or the metrics port.
The run checks that those screens refuse bolt. The sinks for Kafka and PostgreSQL have no server: their records and rows
are searched as they are built.
"""

import asyncio
import contextlib
import json
import logging
import random
import struct
import tempfile
from base64 import b64encode
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import aiohttp
import cbor2
import click
import msgpack
import yaml

from actors.broker.uplink.connection import Dialer
from actors.broker.uplink.gateway import running_gateway
from actors.services.links.running import LinkSettings, running_link
from actors.services.web.site import Site
from cluster import connect
from cluster.client.address import parse_url
from cluster.config import settings_from
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.errors import KittiwakeError
from cluster.links.directions import LinkOptions
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, PublishPacket, SubscribePacket, TopicRequest, Will
from cluster.uplink import destination
from cluster.uplink.privacy.rules import Privacy
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.uplink.reading import NoPrivacyRules
from cluster.uplink.settings import BrokerSettings, DownSettings, OutboxSettings
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.edge_commands import edge, write
from tests.support.brokers.links import publish
from tests.support.inputs.payloads import metric, sparkplug
from tests.support.mqtt.device import Device
from tests.support.sinks import Receiver, running
from tests.support.waiting import WAIT_LIMIT_S, deadline, until
from tests.support.web.browser import served
from tests.support.web.http_api import ServedApi, login, set_users
from tests.support.web.ngsi import ngsi_api
from tests.support.web.push import decrypted, push_settings, register

NAME, POWER, LAT, LON, WITHHELD = "Zyxwanabel", 2349.171875, 40.417234, -3.703712, "withheldmark"
PULSE = 6_180.34375
"""A withheld number that would be the maximum in a report."""
PRIVATE = (NAME, POWER, LAT, LON, WITHHELD, PULSE)
TAG = "acmetag"
"""The start of every tag, and so the mark of acme's data that are not private."""
HIGHEST = 7_777_700
"""A number that every condition reports."""

OWN = {"t": 35, "name": NAME, "power": POWER, "lat": LAT, "lon": LON}
LISTED = {"t": 35, "m": [{"name": name, "value": value} for name, value in OWN.items()]}
MAPPED = {"t": 35, "who": NAME, "power": POWER, "latitude": LAT, "longitude": LON}
DOCUMENTS = {"flat": OWN, "nested": {"t": 35, "a": {"b": OWN}}, "patient": {"t": WITHHELD, "patient": {"id": 7}}}
"""The readings that need no payload rule."""
PAYLOADS = {
    **DOCUMENTS,
    "listed": LISTED,
    "batch": [OWN, LISTED, OWN],
    "mapped/one": MAPPED,
    "mapped/batch": [MAPPED, MAPPED | {"who": "Eva", "latitude": 41.5, "longitude": 2.5}],
    "rooted": {"owner": NAME, "gps": {"latitude": LAT, "longitude": LON}, "data": [{"t": 35}, {"t": 36}]},
    "airrohr": {"sensordatavalues": [{"value_type": f"GPS_{one}", "value": str(OWN[one])} for one in ("lat", "lon")]},
    f"people/{NAME}": 35,
    f"people/{NAME}/json": {"t": 35},
    f"rooms/{NAME}-phone": OWN,
    "home/power": POWER,
    "cbor": cbor2.dumps(LISTED),
    "msgpack": msgpack.packb([OWN, OWN]),
    "damaged": f"{{t: 35, 'name': '{NAME}', h: nan, power: {POWER},}}".encode(),
    "senml": [{"bn": "mains", "n": "power", "v": POWER, "t": -1}, {"n": "name", "vs": NAME}, {"n": "t", "v": 35}],
    "influx/short": f"power,name={NAME} value={POWER},t=35".encode(),
    "line": f"air,name={NAME} t=35".encode(),
    "influx/long": f'power,id=a value={POWER},t=35,note="{"x" * 256}"\npower,id=a value={POWER}'.encode(),
    "ultralight": f"t|35|name|{NAME}#power|{POWER}".encode(),
    "patient/long": {"t": WITHHELD, "patient": "x" * 70_000},
    "patient/nested": {"t": PULSE, "ward": {"patient": 7}},
    "patient/skipped": f'{{"t": {PULSE}, "patient": nan}}'.encode(),
    "patient/batch": [{"t": WITHHELD, "patient": 7}, {"t": 35}],
    "patient/image": b"\xff\xd8\xff\xe0\x00\x10\x80\x81" + WITHHELD.encode(),
}
"""The payloads by the start of their topic. Those that start with `patient` must stay on the site."""
CONDITIONS = (
    "when t > 30 per topic",
    "when value > 30 per topic",
    "when t > 30 per station",
    "when t > 30 per publisher(), topic",
    "when t > 30 per all",
    "when t > 30 per customer, topic",
    *(f"show {shown} within 100 readings" for shown in ("max(value)", "max(watts)", "max(latitude)", "max(t)")),
    *(f"show max({name}) within 100 readings per topic" for name in ("t", "value")),
)
SINKS = ("chat", "apprise", "kafka", "postgres")
"""The sinks that a `quick` run leaves out."""
BOLT_RECEIVES = ('customer == "bolt"', 'customer == "{user}"', 'customer != "acme"', 'customer in ("bolt", "core")')


class Leak(AssertionError):
    """A mark has been found where it must not be.

    Attributes:
        ways_out: The receivers and ways that have carried a mark.
        ways_in: The ways by which the messages that bolt has received came in.
    """

    def __init__(self, text, ways_out, ways_in):
        super().__init__(text)
        self.ways_out, self.ways_in = ways_out, ways_in


def encodings(mark):
    """Yield a value as text and as a binary number, plain and in base64 at each alignment."""
    for plain in (str(mark).encode(), *([struct.pack(">d", mark)] if type(mark) is float else [])):
        yield plain
        yield from (b64encode(plain[at:][: (len(plain) - at) // 3 * 3]) for at in range(3))


def on_map(station, lat, lon, value):
    """Return a reading that the web page shows. `never` keeps it from the city, which may not learn these values."""
    reading = {"station": station, "lat": lat, "lon": lon, "quantity": "t", "t": value, "patient": 7}
    return reading | {"time": int(datetime.now(UTC).timestamp())}


def payload_rules(rng):
    copies = {"name": "who", "station": "who", "watts": "power", "lat": "latitude", "lon": "longitude"}
    rules = [
        {"topic": "mapped/#", "attributes": copies},
        {"topic": "rooted/#", "root": "data"},
        {"topic": "airrohr/#", "preset": "sensor.community"},
        {"topic": "people/{name}/#", "attributes": {"station": "name", "path": "topic"}},
        {"topic": "rooms/{room}/#"},
        *({"topic": f"{start}/#"} for start in ("batch", "msgpack", "senml", "influx", "ultralight", "patient")),
    ]
    return [rule if rng.random() < 0.5 else rule | {"split": False} for rule in rules]


def privacy_rules(rng):
    rules = {"without": ["name", "device"], "coarsen": [], "set": rng.choice([{}, {"house": 7}])}
    for names, coarsening in (
        (["power"], {"number": "power", "step": 100}),
        (["lat", "lon"], {"place": ["lat", "lon"], "metres": 1000}),
    ):
        key, added = rng.choice([("without", names), ("coarsen", [coarsening])])
        rules[key] += added
    return rules | {"never": "exists patient", "raw": rng.choice(["none", 'topic starts_with "flat/"'])}


class World:
    """One seed's site, with the bytes that each way out has carried in `received`, by receiver and way."""

    def __init__(self, folder, seed, stack, quick):
        self.folder, self.rng, self.stack, self.enter = folder, random.Random(seed), stack, stack.enter_async_context
        self.received = defaultdict(bytearray)
        self.expected = defaultdict(list)
        """The tags that must reach the city, by way in."""
        self.seed, self.count, self.quick = seed, 0, quick

    def account(self, user, url):
        (path := self.folder / f"{user}.secret").write_text(f"{user}-secret")
        return BrokerSettings(url, user, str(path))

    async def tap(self, key, port, *, is_request=False):
        """Return a port that forwards to another, and records the responses, or else the requests."""
        tasks = []

        async def end():
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        async def copy(reader, writer, record):
            with contextlib.closing(writer), contextlib.suppress(OSError):
                while data := await reader.read(1 << 16):
                    record += data
                    writer.write(data)

        async def accept(reader, writer):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            records = [self.received[key], bytearray()]
            tasks.append(asyncio.create_task(copy(reader, far_writer, records.pop(not is_request))))
            tasks.append(asyncio.create_task(copy(far_reader, writer, records.pop())))

        self.stack.push_async_callback(end)
        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        self.stack.callback(server.close)  # `wait_closed` would wait for the clients, which end later
        return server.sockets[0].getsockname()[1]

    async def tapped_url(self, key, broker, **options):
        return f"kittiwake://127.0.0.1:{await self.tap(key, parse_url(broker.url)[0][1], **options)}"

    async def start(self):
        rng, folder, enter = self.rng, self.folder, self.enter
        (folder / "data").mkdir()
        acme = {"publish": "all", "carry": True} | rng.choice([{}, {"set": {"customer": "acme"}}])
        bolt = {"receive": rng.choice(BOLT_RECEIVES), "publish": 'customer == "bolt"', "past": "1d"}
        set_users(folder / "data", {"acme": acme, "bolt": bolt, "root": {"publish": "all", "receive": "all"}})
        self.city, self.hook = await enter(edge_broker(folder / "city")), await enter(Receiver(self._notified))
        self.mqtt, rules = {"payloads": payload_rules(rng)}, privacy_rules(rng)
        self.conditions = {f"c{n}": f"true then {one}" for n, one in enumerate(CONDITIONS)}
        webhook = {"url": f"{self.hook.url}/sink", "payload": True}
        sink = {"filter": "true", "user": "bolt", "password_file": self.account("bolt", "").password_file}
        table = {"table": "t", "url": "postgresql://127.0.0.1/none"}
        path = write(
            folder,
            upstream=await self.tapped_url(("city", "uplink"), self.city, is_request=True),
            outbox={"send": "all"},
            privacy=rules | {"results": list(self.conditions)},
            conditions=self.conditions,
            mqtt=self.mqtt | {"port": 0},
            metrics={"enabled": False},
            down={"filters": [] if self.quick else ['topic starts_with "down/"']},
            web={"api": True, "quantities": ["t"], "push": None if self.quick else push_settings(self.hook)},
            output={"path": "output", "all": True, "payloads": True},
            sinks={
                "bolt": sink | {"webhook": webhook},
                "chat": sink | {"webhook": {"url": f"{self.hook.url}/chat", "format": "slack"}},
                "apprise": sink | {"apprise": {"url": f"json://127.0.0.1:{self.hook.port}/apprise", "title": "{name}"}},
                "kafka": sink
                | {"kafka": {"servers": "-", "topic": "t", "key": "{name}", "payload": self.seed % 2 > 0}},
                "postgres": sink | {"postgres": table | {"columns": {"name": "text", "lat": "real"}, "payload": True}},
            },
        )
        self.began, site = datetime.now(UTC), await enter(edge(path))
        async with deadline():
            while any(one["state"] == "starting" for one in await site.admin.conditions()):
                await asyncio.sleep(0.005)
        url = await enter(served(Site(site.config, lambda **given: connect(site.url, **given), admin=site.admin)))
        self.site, self.api = site, ServedApi(site, url, await enter(aiohttp.ClientSession(url)))
        self.ngsi = await enter(ngsi_api(site.config))
        (folder / "rules.yaml").write_text(yaml.safe_dump({"privacy": rules}))
        payloads = rng.choice([None, payload_reader(site.config)])
        source = self.account("root", site.url)
        await self._link("city", source, self.city, rules=folder / "rules.yaml", payloads=payloads)
        if not self.quick:
            there = await self._foreign(("city", "mqtt link"))
            await self._link("city-mqtt", source, there, rules=folder / "rules.yaml", payloads=payloads)
            await self._summarise(Privacy(settings_from(rules, PrivacySettings, "privacy"), b"salt", payloads))

    async def _summarise(self, privacy):
        """Connect the site to a broker that wants no readings, but reports of the private values."""
        names = "topic", "t", "name", "who", "station", "power", "watts", "value", "lat", "lon", "latitude"
        text = f"true then show count(), {', '.join(f'last({one})' for one in names)} every 1s per topic late 1h"
        town = await self.enter(
            edge_broker(self.folder / "town", conditions={"all": {"place": "gateways", "filter": text}})
        )
        gateway = running_gateway(
            name="summaries",
            directory=self.folder / "summaries",
            upstream=BrokerSettings(await self.tapped_url(("city", "summaries"), town, is_request=True)),
            outbox=OutboxSettings(),
            down=DownSettings(),
            prefix="",
            home=Dialer.to(self.account("root", self.site.url)),
            home_prefix="root/",
            privacy=privacy,
        )
        self.summarising = up = (await self.enter(gateway)).up
        await up.subscribed()
        await until(lambda: up.status().placed_reports and up.status().interest != "true")

    async def _foreign(self, key):
        """Start a broker that a link knows only by MQTT, and record what is sent to it."""
        broker = await self.enter(edge_broker(self.folder / "-".join(key)))
        return BrokerSettings(f"mqtt://127.0.0.1:{await self.tap(key, broker.mqtt_port, is_request=True)}")

    def _notified(self, request):
        if (way := request.target.rpartition("/")[2]) != "root":
            body = decrypted(request.body) if way == "push" else request.body
            self.received["bolt", way] += repr(request.headers).encode() + body
        return 200

    async def _link(self, name, source, there, topics=(), **settings):
        """Link to an account, or through a tap to a broker."""
        if type(there) is not BrokerSettings:
            there = BrokerSettings(await self.tapped_url((name, "link"), there, is_request=True))
        options = LinkOptions(topics=topics, sends_all=not topics)
        given = LinkSettings(source, there, options, name=name, directory=self.folder / f"link-{name}", **settings)
        await (await self.enter(running_link(given, print))).subscribed()

    # Ways out to the other tenant -----------------------------------------------------------------------------------

    async def _bolt(self, way, **options):
        url = await self.tapped_url(("bolt", way), self.site)
        return await self.enter(connect(url, user="bolt", password="bolt-secret", **options))

    async def _mqtt(self, way):
        port = await self.tap(("bolt", way), self.site.mqtt_port)
        device = await Device().connect(port, way, username="bolt", password=b"bolt-secret")
        await device.subscribe("#", "$SYS/#", "$kittiwake/clients/#")

    async def _web_socket(self, user, *packets):
        """Log in by MQTT over WebSocket, send the packets, and return the open socket."""
        url = f"http://127.0.0.1:{self.site.mqtt_port}/mqtt"
        socket = await self.enter(self.ngsi.session.ws_connect(url, protocols=["mqtt"], max_msg_size=0))
        hello = ConnectPacket(version=5, client_id="browser", username=user, password=f"{user}-secret".encode())
        for packet in (hello, *packets):
            await socket.send_bytes(encode(packet, 5))
            await socket.receive_bytes(timeout=WAIT_LIMIT_S)
        return socket

    def _record(self, way, socket):
        record = self.received["bolt", way]

        async def read():
            async for message in socket:
                record.extend(message.data if type(message.data) is bytes else str(message.data).encode())

        self.stack.callback(asyncio.create_task(read()).cancel)

    async def _gateway(self, name, broker, upstream, down=()):
        gateway = running_gateway(
            name=name,
            directory=self.folder / name,
            upstream=upstream,
            outbox=OutboxSettings(send="all"),
            down=DownSettings(down),
            prefix="",
            home=Dialer.to(BrokerSettings(broker.url)),
            privacy=NoPrivacyRules(),
        )
        await (await self.enter(gateway)).up.subscribed()

    def _replace_servers(self):
        """Record what the sinks would send to Kafka and PostgreSQL."""

        def record(way, *values):
            self.received["bolt", way] += b"".join(one if type(one) is bytes else str(one).encode() for one in values)

        def produce(*values, on_delivery, **more):
            record("kafka", *values, more)
            on_delivery(None, None)

        async def write_rows(sink, batch):
            for one in batch:
                record("postgres", *sink._row(one))
            return len(batch)

        producer = SimpleNamespace(produce=produce, flush=lambda _: 0, purge=lambda: None)
        self.stack.enter_context(patch("actors.services.sinks.kafka.Producer", lambda _: producer))
        self.stack.enter_context(patch("actors.services.sinks.postgres.PostgresDestination.write", write_rows))

    async def _listen_further(self):
        self._record("web socket", await self._web_socket("bolt", SubscribePacket(1, (TopicRequest("#"),))))
        macros = "${id} ${type} ${name} ${cargo} ${power} ${a}"
        custom = {"url": f"{self.hook.url}/custom", "headers": {"X-Values": macros}, "payload": macros}
        await self.ngsi.subscribe("", headers=login("bolt"), notification={"httpCustom": custom})
        self._replace_servers()
        for name in SINKS:
            await self.enter(running(self.site, name))
        await self._link("bolt-mqtt", self.account("bolt", self.site.url), await self._foreign(("bolt", "mqtt link")))
        upstream = self.account("bolt", await self.tapped_url(("bolt", "down"), self.site))
        await self._gateway("barn", await self.enter(edge_broker(self.folder / "barn")), upstream, ("true",))
        self.page = await self.enter(aiohttp.ClientSession(self.api.url, cookie_jar=aiohttp.CookieJar(unsafe=True)))
        assert (await self.page.post("/login", json={"user": "bolt", "password": "bolt-secret"})).status == 200
        self.stack.enter_context(
            patch("actors.services.web.push.outbox.BURST", 1 << 20)
        )  # a count would hide the marks
        assert await register(self.page, self.hook, "push", "bolt") == 200
        feed = await self.enter(self.page.ws_connect("/live"))
        await feed.send_json({"ask": 1, "quantity": "t"})
        self._record("map", feed)

    async def _ask_page(self):
        paths = ["about", "conditions", "coverage?quantity=t", "alarms?quantity=t&limit=1&hours=0"]
        for station in (NAME, "TheEnd"):
            paths += [f"track?station={station}"]
            paths += [f"{one}?station={station}&quantity=t" for one in ("history", "history.csv")]
        for path in paths:
            response = await self.page.get(f"/{path}")
            assert response.status == 200, (path, await response.text())
            asked = NAME.encode() if NAME in path else b""  # a response may repeat the station of its request
            self.received["bolt", "page"] += (await response.read()).replace(asked, b"")
        for name in ("status", "overview", "clients", "payloads", "find", "why", "listen"):
            assert (await self.page.post(f"/cluster/{name}", json={}, headers=login("bolt"))).status in (401, 403)
        await self._ask_console()

    async def _ask_console(self):
        response = await self.page.post("/cluster/login", json={"user": "bolt", "password": "bolt-secret"})
        headers = {"Authorization": f"Bearer {(await response.json())['token']}"}
        general = "health", "devices", "device-attributes", "alarms", "alarm-history", "conditions"
        of_device = "device", "device-chart", "device-csv", "device-retire", "alarms", "alarm-history"
        for name, body in [(one, {}) for one in general] + [(one, {"device": NAME}) for one in of_device]:
            response = await self.page.post(f"/cluster/{name}", json=body, headers=headers)
            assert response.status == 200 or (body and response.status in (400, 403)), (name, await response.text())
            self.received["bolt", "console"] += (await response.read()).replace(NAME.encode() if body else b"", b"")

    async def _get(self, way, url, **parameters):
        """Record a response, whatever its status, while it lasts."""
        record, response = (
            self.received["bolt", way],
            await self.enter(self.ngsi.session.get(url, params=parameters, headers=login("bolt"))),
        )

        async def read():
            with contextlib.suppress(aiohttp.ClientError):
                async for data in response.content.iter_any():
                    record.extend(data)

        record.extend(repr(response.raw_headers).encode())
        return asyncio.create_task(read())

    async def listen(self):
        for way, text in {
            "sdk": "true",
            "rule": "true then when t > 30 per topic",
            "shared rule": "true then when t > 30 per topic shared",
        }.items():
            await (await self._bolt(way)).subscribe(text)
        await (await self._bolt("durable", client_id="bolt/durable", durable=True)).subscribe("true")
        await self.enter((await self._bolt("group")).subscribe("true", group="all", per="topic", partitions=2))
        await self._mqtt("mqtt")
        self.stack.callback((await self._get("events", f"{self.api.url}/v1/events", filter="true")).cancel)
        # The server keeps previous values only if all who ask for them may read them, so bolt does not always ask.
        for user, way, asks in (("bolt", "ngsi", self.seed % 2), ("root", "root", True)):
            notification = {"attrsFormat": "normalized", "metadata": ["previousValue"] if asks else []}
            await self.ngsi.subscribe(f"{self.hook.url}/{way}", headers=login(user), notification=notification)
        near = {"georel": "near;maxDistance:1000", "geometry": "point", "coords": "40.5,-3.5"}
        await self.ngsi.subscribe(f"{self.hook.url}/ngsi", {"expression": near}, headers=login("bolt"))
        await self.enter(running(self.site, "bolt"))
        own = await self.enter(edge_broker(self.folder / "bolt"))
        await self._link("bolt", self.account("bolt", self.site.url), own)
        if not self.quick:
            await self._listen_further()

    async def ask(self):
        """Use the ways out that report the past or a state, and provoke errors about acme's data."""
        await (await (await self._bolt("retained")).subscribe("true", initial="valid")).caught_up()
        await (await self._bolt("replay")).subscribe("true", since=self.began)
        await self._mqtt("mqtt retained")
        client = await self._bolt("errors")
        for request in (
            client.sources().list,
            client.conditions,
            (await client.subscribe("nothing > 1")).fit,
            lambda: client.subscribe("exists `ngsi.change`"),
            lambda: client.publish({"customer": "bolt"}, valid_for="1h", key="shared"),
            lambda: client.unpublish(key="shared"),
            lambda: client.publish({"customer": "acme"}),
        ):
            with contextlib.suppress(KittiwakeError):
                await request()
        for parameters in ({}, {"since": "1h", "per": "topic", "partial": "true"}):
            await (await self._get("latest", f"{self.api.url}/v1/latest", filter="true", **parameters))
        for path in ("entities", "types", "subscriptions", "entities/Shared", "entities?georel=near;maxDistance:1"):
            geometry = {"geometry": "point", "coords": "40.5,-3.5"} if "?" in path else {}
            await (await self._get("ngsi queries", f"{self.ngsi.url}/v2/{path}", **geometry))

    # Ways in --------------------------------------------------------------------------------------------------------

    def tag(self, way, kind=""):
        self.count += 1
        tag = f"{TAG}{self.count}."
        self.expected[way] += [] if kind.startswith("patient") else [(tag, kind)]
        return tag

    def messages(self, way):
        """Yield the topic and payload of every kind of message, and whether to retain it."""
        for kind in self.rng.sample(list(PAYLOADS), len(PAYLOADS)):
            payload = PAYLOADS[kind] if type(PAYLOADS[kind]) is bytes else json.dumps(PAYLOADS[kind]).encode()
            yield f"{kind}/{self.tag(way, kind)}", payload, self.rng.random() < 0.5

    async def send(self, only):
        ways = [self._by_sdk, self._by_mqtt, self._by_wills, self._by_http, self._by_ngsi]
        ways += [self._by_link, self._by_gateway]
        if not self.quick:
            ways += [self._by_web_socket, self._by_sparkplug, self._by_mqtt_link, self._by_down, self._for_map]
        self.root = await self.enter(self.api.connect("root"))
        await self.root.subscribe("true")
        for way in self.rng.sample(ways, len(ways)):
            if only in ("", way.__name__.removeprefix("_by_")):
                await way()

    async def _by_sdk(self):
        client = await self.enter(self.api.connect("acme", client_id=f"acme/{NAME}"))
        await client.advertise({"site": TAG}, t=float)
        for kind, one in DOCUMENTS.items():
            key = "shared" if kind == "flat" else NAME
            await client.publish(one | {"tag": self.tag("sdk", kind)}, valid_for="1h", key=key)

    async def _publish_all(self, way, port, **account):
        device = await Device().connect(port, f"{TAG}-device", **account)
        for topic, payload, retain in self.messages(way):
            await publish(device, topic, payload, retain, user_property=(("owner", NAME),), response_topic=NAME)

    async def _by_mqtt(self):
        await self._publish_all("mqtt", self.site.mqtt_port, username="acme", password=b"acme-secret")

    async def _by_wills(self):
        for n, (topic, payload, retain) in enumerate(self.messages("will")):
            will = Will(topic, payload if len(payload) < 1 << 16 else b"{}", 1, retain)
            account = {"username": "acme", "password": b"acme-secret"}
            (await Device().connect(self.site.mqtt_port, f"{TAG}-{n}", will=will, **account)).drop()

    async def _by_http(self):
        for topic, payload, retain in self.messages("http topic"):
            await self.api.post(f"topics/{topic}", payload, user="acme", params={"retain": json.dumps(retain)})
        for kind, one in (DOCUMENTS | {"listed": LISTED}).items():
            await self.api.post("publish", one | {"tag": self.tag("http", kind)}, user="acme")
        decoded = {"t": 35, "power": POWER, "latitude": LAT, "longitude": LON}
        ids = {"device_id": NAME, "application_ids": {"application_id": self.tag("things stack")}}
        event = {"end_device_ids": ids, "uplink_message": {"decoded_payload": decoded}}
        await self.api.post("things-stack", event, user="acme")
        info = {"devEui": NAME, "applicationId": self.tag("chirpstack")}
        await self.api.post("chirpstack?event=up", {"deviceInfo": info, "object": decoded}, user="acme")

    async def _by_ngsi(self):
        for kind, one in DOCUMENTS.items():
            await self.ngsi.upsert(self.tag("ngsi", kind), headers=login("acme"), **one)
        area = {"type": "geo:polygon", "value": ["40,-4", "40,-3", "41,-3", "40,-4"]}
        await self.ngsi.ok("POST /v2/entities", {"id": self.tag("ngsi"), "type": TAG, "l": area}, **login("acme"))
        await self.ngsi.upsert("Shared", headers=login("acme"), cargo=TAG)
        for values in ({"customer": "acme", "cargo": TAG, "name": NAME}, {"customer": "bolt", "cargo": 1, "name": 1}):
            await self.ngsi.upsert("Moved", headers=login("root"), **values)

    async def _by_link(self):
        field = await self.enter(edge_broker(self.folder / "field", mqtt=self.mqtt))
        await self._link("field", BrokerSettings(field.url), self.account("acme", self.site.url))
        await self._publish_all("link", field.mqtt_port)

    async def _by_gateway(self):
        shed = await self.enter(edge_broker(self.folder / "shed", mqtt=self.mqtt))
        await self._gateway("shed", shed, self.account("acme", self.site.url))
        await self._publish_all("gateway", shed.mqtt_port)

    async def _by_web_socket(self):
        messages = enumerate(self.messages("web socket"), 1)
        packets = [PublishPacket(topic, payload, 1, retain, packet_id=n) for n, (topic, payload, retain) in messages]
        await (await self._web_socket("acme", *packets)).close()

    async def _by_sparkplug(self):
        device = await Device().connect(self.site.mqtt_port, f"{TAG}-node", username="acme", password=b"acme-secret")
        node, values = self.tag("sparkplug"), list(enumerate(OWN.items()))
        types = {int: (3, "int"), str: (12, "string"), float: (10, "double")}
        for kind in ("NBIRTH", "NDATA"):  # the second has only aliases
            metrics = []
            for alias, (name, value) in values:
                datatype, field = types[type(value)]
                declared = {"name": name, "datatype": datatype} if kind == "NBIRTH" else {}
                metrics.append(metric(alias=alias, **declared, **{field: value}))
            await publish(device, f"spBv1.0/plant/{kind}/{node}", sparkplug(*metrics))

    async def _by_mqtt_link(self):
        broker = await self.enter(edge_broker(self.folder / "foreign"))
        source, there = BrokerSettings(f"mqtt://127.0.0.1:{broker.mqtt_port}"), self.account("acme", self.site.url)
        await self._link("foreign", source, there, ["#"], payloads=payload_reader(self.site.config))
        await self._publish_all("mqtt link", broker.mqtt_port)

    async def _by_down(self):
        """Send acme a command from the city. It has only a tag, because the city must not know a private value."""
        arrivals = await self.root.subscribe('topic starts_with "down/"')
        device = await Device().connect(self.city.mqtt_port, "city")
        await publish(device, f"down/{TAG}", b'{"customer": "acme", "t": 35}', True)
        async with deadline():
            await anext(arrivals)

    async def _for_map(self):
        async with self.api.connect("acme") as client:
            await client.publish(on_map(NAME, LAT, LON, POWER) | {"customer": "acme"})

    # The check ------------------------------------------------------------------------------------------------------

    async def arrived(self, keys, marks):
        """Wait until these ways out have carried these marks, each given with what it stands for."""

        def missing():
            return [(*key, *one) for key in keys for one in marks if one[0].encode() not in self.received[key]]

        try:
            await until(lambda: not missing())
        except TimeoutError:
            raise AssertionError(f"these have not arrived: {missing()}") from None

    async def drain(self):
        """Wait until every way out has carried everything that it is going to carry."""
        for way, tags in self.expected.items():
            links = [] if way in ("ngsi", "link", "mqtt link") else [("city", "link")]  # see docs/reference/links.md
            await self.arrived([("city", "uplink"), *links], [(tag, way, kind) for tag, kind in tags])
        results = await self.root.subscribe("exists condition")
        last = dict.fromkeys(("t", "value", "watts", "latitude"), HIGHEST) | {"topic": "last", "station": "last"}
        last["customer"] = "last"
        await self.root.publish(last | {"t": 0, "value": 0})
        await self.root.publish(last)
        waiting = set(self.conditions)
        async with deadline():
            while waiting:
                if HIGHEST in (attributes := (await anext(results)).attributes).values():
                    waiting.discard(attributes["condition"])
        await self.ask()
        await self.ngsi.upsert("TheEnd", headers=login("root"), customer="bolt")
        await self.root.publish({"customer": "bolt", "topic": "TheEnd", "t": 35})
        asked = ("errors", "latest", "ngsi queries")
        keys = {*self.received, ("bolt", "sink"), ("bolt", "ngsi")}
        if not self.quick:
            await self.root.publish(on_map("TheEnd", 40.5, -3.5, 35) | {"customer": "bolt"})
            keys |= {("bolt", way) for way in ("custom", *SINKS)}
        # These devices acknowledge nothing, so a leak fills their window before the end.
        keys -= {("bolt", way) for way in ("mqtt", "mqtt retained") if TAG.encode() in self.received["bolt", way]}
        await self.arrived([key for key in keys if key[1] not in asked], [("TheEnd",)])
        if not self.quick:
            await self._ask_page()
            await until(
                lambda: (status := self.summarising.status()).summaries and not status.open_summaries + status.numbered
            )

    def check(self):
        leaks = {}
        for (receiver, way), data in self.received.items():
            for mark in PRIVATE if receiver == "city" else (*PRIVATE, TAG):
                for at in [data.find(one) for one in encodings(mark) if one in data]:
                    text = f"{receiver} has received {mark} by {way}: {bytes(data[max(at - 300, 0) : at + 200])}"
                    leaks.setdefault((receiver, way), text)
        if leaks:
            tags = self.expected | {"down": [(f"down/{TAG}", "")]}
            ways_in = {way for way in tags if any(tag.encode() in self.received["bolt", "sdk"] for tag, _ in tags[way])}
            raise Leak(next(iter(leaks.values())), set(leaks), ways_in)


async def run(folder, seed, *, quick=False, only=""):
    """Run one seed, with all ways in or `only` one.

    Raises Leak, or another AssertionError if data that may leave have not arrived.
    """
    with patch.object(destination, "Compressor", lambda: None):  # so that the bytes can be searched
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(Device.close_all)
            world = World(folder, seed, stack, quick)
            await world.start()
            await world.listen()
            await world.send(only)
            await world.drain()
            world.check()


@click.command()
@click.option("--seeds", default=20, help="How many.")
@click.option("--first", default=100, help="The first one.")
def main(seeds, first):
    """Run seeds, and list those that fail."""
    failed = 0
    logging.disable(logging.WARNING)  # the brokers warn of the odd payloads
    for seed in range(first, first + seeds):
        with tempfile.TemporaryDirectory() as folder:
            try:
                asyncio.run(run(Path(folder), seed))
            except AssertionError as error:
                failed += 1
                click.echo(f"seed {seed}: {error}")
    click.echo(f"{failed} of {seeds} seeds failed")
    raise SystemExit(bool(failed))


if __name__ == "__main__":
    main()
