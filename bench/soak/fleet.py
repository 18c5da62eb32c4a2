"""The clients of a soak: trucks that publish numbered readings, and receivers that check the numbers."""

import asyncio
import contextlib
import itertools
import json
import random
from collections import Counter
from collections.abc import Awaitable, Callable

import aiohttp
import aiomqtt
from aiohttp import web

from bench.common.servers import LOOPBACK
from cluster.client import Client, connect
from cluster.errors import KittiwakeError

MQTT_TRUCKS, SDK_TRUCKS, HTTP_TRUCKS = 30, 8, 2
INTERVAL_S = 1.0
VISITS = (
    "exists temp then when temp > 8 per truck",
    "exists temp then show mean(temp) within 10s every 2s per truck",
    "temp > 8 since 1m partial",
    "exists temp then top 3 by temp desc within 5s",
)
"""The subscriptions of the clients that come and go."""


class Receiver:
    """Counts the readings that arrive at one destination too early or again."""

    def __init__(self) -> None:
        self.last: Counter[str] = Counter()
        self.problems: Counter[str] = Counter()

    def add(self, truck: str, number: int) -> None:
        if number > self.last[truck] + 1:
            self.problems["skipped"] += number - self.last[truck] - 1
        elif number <= self.last[truck]:
            self.problems[f"duplicates of {truck.partition('-')[0]} trucks"] += 1
        self.last[truck] = max(self.last[truck], number)


class Fleet:
    """Runs the trucks and the subscribers. MQTT and HTTP trucks repeat a reading until it is acknowledged."""

    def __init__(self, port: int, mqtt_port: int, web_port: int, secret: str, rng: random.Random) -> None:
        self._port, self._mqtt_port, self._web_port, self._secret, self._rng = port, mqtt_port, web_port, secret, rng
        self.acknowledged: Counter[str] = Counter()
        self.subscriber, self.webhook = Receiver(), Receiver()
        self.visits: Counter[str] = Counter()
        self.is_endpoint_down = False
        self.is_stopping = False

    def connect(self, client_id: str | None = None, *, durable: bool = False) -> Client:
        url = f"{LOOPBACK}:{self._port}"
        return connect(url, user="fleet", password=self._secret, client_id=client_id, durable=durable)

    async def endpoint(self, request: web.BaseRequest) -> web.Response:
        if self.is_endpoint_down:
            return web.Response(status=503)
        reading = (await request.json())["attributes"]
        if request.path == "/readings":
            self.webhook.add(reading["truck"], reading["n"])
        else:
            self.visits["alarms"] += 1
        return web.Response()

    async def subscribe(self, subscribed: asyncio.Event) -> None:
        async with self.connect("/checker", durable=True) as client:
            stream = await client.subscribe("exists n")
            subscribed.set()
            async for one in stream:
                self.subscriber.add(str(one.attributes["truck"]), int(one.attributes["n"] or 0))

    async def visit(self) -> None:
        """Open short subscriptions, one after another."""
        for text in itertools.cycle(VISITS):
            try:
                async with self.connect() as client:
                    await client.subscribe(text, policy="drop_oldest")
                    await asyncio.sleep(3)
                self.visits["served"] += 1
            except KittiwakeError as error:
                self.visits[f"refused: {error.code}"] += 1
                await asyncio.sleep(1)

    async def drive(self) -> None:
        """Run all trucks until `is_stopping` is set."""
        kinds = ((self._mqtt_truck, MQTT_TRUCKS), (self._sdk_truck, SDK_TRUCKS), (self._http_truck, HTTP_TRUCKS))
        await asyncio.gather(*(truck(number) for truck, count in kinds for number in range(count)))

    async def _report(self, truck: str, send: Callable[[dict[str, object]], Awaitable[object]], count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(self._rng.uniform(0.5, 1.5) * INTERVAL_S)
            number, position = self.acknowledged[truck] + 1, self._rng.random()
            temperature = round(self._rng.gauss(9 if number % 100 < 15 else 4, 0.4), 1)
            await send({"truck": truck, "n": number, "temp": temperature, "lat": 40 + position, "lon": position})
            self.acknowledged[truck] = number
            if self.is_stopping:
                return

    async def _mqtt_truck(self, number: int) -> None:
        """Publish retained readings, and reconnect about once a minute."""
        truck = f"mqtt-{number}"
        client = aiomqtt.Client(LOOPBACK, self._mqtt_port, username="fleet", password=self._secret, identifier=truck)

        async def send(reading: dict[str, object]) -> None:
            await client.publish(f"trucks/{truck}", json.dumps(reading), qos=1, retain=True)

        while not self.is_stopping:
            with contextlib.suppress(aiomqtt.MqttError):
                async with client:
                    await self._report(truck, send, self._rng.randrange(30, 90))
            await asyncio.sleep(0.5)

    async def _sdk_truck(self, number: int) -> None:
        async with self.connect(f"/sdk-{number}") as client:
            await self._report(f"sdk-{number}", client.publish, 1 << 60)

    async def _http_truck(self, number: int) -> None:
        url = f"http://fleet:{self._secret}@{LOOPBACK}:{self._web_port}/v1/publish"
        async with aiohttp.ClientSession(raise_for_status=True) as session:

            async def send(reading: dict[str, object]) -> None:
                (await session.post(url, json=reading)).release()

            while not self.is_stopping:
                with contextlib.suppress(aiohttp.ClientError):
                    await self._report(f"http-{number}", send, 1 << 60)
