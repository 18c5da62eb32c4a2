"""SDK and MQTT clients that publish and receive numbered readings through the load balancer, with TLS and a login."""

import asyncio
import contextlib
import itertools
import json
import math
import threading
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion

from bench.machines.hosts import PUBLIC_ADDRESS, enter_client_network
from bench.machines.ledger import Alarms, Ledger, Sent
from cluster import connect

USER = "bench"
SDK_PORT, MQTT_PORT = 7400, 8883
MARKER = "reading-in-the-clear"
"""A text in every reading, to search for in captured packets."""
INTERVAL_S = 0.1
"""The time between an acknowledgement and a publisher's next reading. No measured pause is shorter."""
RECONNECT_S: Any = 0.5
"""The delay before an MQTT device reconnects. paho accepts fractions, although it annotates whole seconds."""
EXPIRES_S = 86_400

SDK_PUBLISHERS = ("sdk-0", "sdk-1")
BURST_PUBLISHER, BURST = "burst", 10
"""This SDK publisher sends BURST readings at a time, so that a fault can interrupt a batch."""
MQTT_PUBLISHERS = {"qos-1": 1, "qos-2": 2}
SDK_SUBSCRIBERS = ("durable-0", "durable-1", "durable-2")
MQTT_SUBSCRIBERS = ("persistent",)
RARE = 5
"""Every RARE-th reading of the SDK_PUBLISHERS is retained, and queued for a session that is offline until the end."""
ALARM_SUBSCRIBERS = ("alarms-0", "alarms-1", "alarms-2")
"""They have the same `silent` rule. There is one per node, because a rule runs at its session's connection point."""
SILENT_S = 10
"""The duration of that rule, which is shorter than the default duration of a fault."""
KEEP_ALIVE_S = 60


class Clients:
    """Runs the clients on a thread of their own, in the clients' network namespace."""

    def __init__(self) -> None:
        self.ledger = Ledger(
            [*SDK_PUBLISHERS, BURST_PUBLISHER, *MQTT_PUBLISHERS], [*SDK_SUBSCRIBERS, *MQTT_SUBSCRIBERS]
        )
        self.alarms = Alarms(ALARM_SUBSCRIBERS)
        self._idle_devices: list[paho.Client] = []
        self._loop = asyncio.new_event_loop()
        self._stack = contextlib.AsyncExitStack()
        self._tasks: list[asyncio.Task[None]] = []
        self._publishers: list[asyncio.Task[None]] = []
        self._is_publishing = True
        self._password = self._ca = ""
        entered: Future[None] = Future()

        def run() -> None:
            try:
                enter_client_network()
            except Exception as error:
                entered.set_exception(error)
            else:
                entered.set_result(None)
                self._loop.run_forever()

        threading.Thread(target=run, daemon=True).start()
        entered.result()

    def start(self, password: str, ca: Path, timeout_s: float) -> None:
        self._password, self._ca = password, str(ca)
        asyncio.run_coroutine_threadsafe(self._start(), self._loop).result(timeout_s)

    def subscribe_to_alarms(self, timeout_s: float) -> None:
        asyncio.run_coroutine_threadsafe(self._subscribe_to_alarms(), self._loop).result(timeout_s)

    def publish_once(self, device: str, timeout_s: float) -> float:
        """Let a device send its first and last reading, and return when its `silent` alarm is due."""
        return asyncio.run_coroutine_threadsafe(self._publish_once(device), self._loop).result(timeout_s)

    def add_idle_device(self, timeout_s: float) -> None:
        """Connect an MQTT device that sends nothing but its pings."""
        connecting = self._connect_mqtt(f"idle-{len(self._idle_devices)}")
        self._idle_devices.append(asyncio.run_coroutine_threadsafe(connecting, self._loop).result(timeout_s))

    def check(self) -> None:
        """Raise the exception that ended a client, if any did."""
        for task in self._tasks + self._publishers:
            if task.done():
                task.result()

    def finish(self, timeout_s: float) -> dict[str, int]:
        """Stop publishing, and return how many readings are missing from the offline session and the retained ones."""
        return asyncio.run_coroutine_threadsafe(self._finish(timeout_s), self._loop).result(3 * timeout_s)

    async def _start(self) -> None:
        async with self._connect("offline", durable=True) as offline:
            await offline.subscribe("rare == true")
        for name in SDK_SUBSCRIBERS:
            client = await self._stack.enter_async_context(self._connect(name, durable=True))
            self._tasks.append(asyncio.create_task(self._receive(name, await client.subscribe("n >= 0"))))
        for name in MQTT_SUBSCRIBERS:
            await self._subscribe_mqtt(name)
        self._publishers += [asyncio.create_task(self._publish(name)) for name in SDK_PUBLISHERS]
        self._publishers.append(asyncio.create_task(self._publish_bursts()))
        self._publishers += [asyncio.create_task(self._publish_mqtt(*device)) for device in MQTT_PUBLISHERS.items()]

    async def _finish(self, timeout_s: float) -> dict[str, int]:
        self._is_publishing = False
        await asyncio.gather(*self._publishers)
        due = {(name, n) for name in SDK_PUBLISHERS for n in range(0, self.ledger.sent[name].acknowledged, RARE)}
        missing = {}
        async with self._connect("offline", durable=True) as client:
            missing["offline_session"] = await _count_missing(due, await client.subscribe("rare == true"), timeout_s)
        async with self._connect("late") as client:
            retained = await client.subscribe("rare == true", initial="valid")
            missing["retained"] = await _count_missing(due, retained, timeout_s)
        return missing

    def _connect(self, name: str, *, durable: bool = False) -> Any:
        url = f"kittiwakes://{PUBLIC_ADDRESS}:{SDK_PORT}"
        session: dict[str, Any] = {"durable": True, "expires": EXPIRES_S} if durable else {}
        return connect(url, client_id=f"/{name}", user=USER, password=self._password, ca=self._ca, **session)

    async def _receive(self, name: str, subscription: AsyncIterator[Any]) -> None:
        async for notification in subscription:
            reading = notification.attributes
            self.ledger.streams[name, reading["source"]].add(reading["n"], notification.redelivered)

    async def _subscribe_to_alarms(self) -> None:
        async def receive(name: str, subscription: AsyncIterator[Any]) -> None:
            async for result in subscription:
                if result.what == "silent":
                    self.alarms.add(name, result.per, result.since)

        for name in ALARM_SUBSCRIBERS:
            client = await self._stack.enter_async_context(self._connect(name, durable=True))
            subscription = await client.subscribe("exists source", silent=SILENT_S, per="source")
            self._tasks.append(asyncio.create_task(receive(name, subscription)))

    async def _publish_once(self, device: str) -> float:
        async with self._connect(device) as client:
            due = time.monotonic() + SILENT_S
            await client.publish({"source": device})
        return due

    async def _publish(self, name: str) -> None:
        async with self._connect(name) as client:
            for number in itertools.takewhile(lambda _: self._is_publishing, itertools.count()):
                is_rare = number % RARE == 0
                await client.publish(_reading(name, number) | {"rare": is_rare}, valid_for=math.inf if is_rare else 0)
                self.ledger.sent[name].acknowledged += 1
                await asyncio.sleep(INTERVAL_S)

    async def _publish_bursts(self) -> None:
        sent = self.ledger.sent[BURST_PUBLISHER]
        async with self._connect(BURST_PUBLISHER) as client:
            while self._is_publishing:
                numbers = range(sent.acknowledged, sent.acknowledged + BURST)
                await client.publish_many(_reading(BURST_PUBLISHER, number) for number in numbers)
                sent.acknowledged += BURST
                await asyncio.sleep(INTERVAL_S)

    async def _connect_mqtt(self, name: str) -> paho.Client:
        """Connect a device with a persistent session, which reconnects by itself."""
        client = paho.Client(CallbackAPIVersion.VERSION2, name, clean_session=False)
        client.username_pw_set(USER, self._password)
        client.tls_set(self._ca)
        client.reconnect_delay_set(RECONNECT_S, RECONNECT_S)
        client.connect_async(PUBLIC_ADDRESS, MQTT_PORT, KEEP_ALIVE_S)
        client.loop_start()
        while not client.is_connected():
            await asyncio.sleep(0.01)
        return client

    def _setter(self, event: asyncio.Event) -> Callable[..., None]:
        """Return a callback with which paho's thread can set the event."""

        def set_event(*_: object) -> None:
            self._loop.call_soon_threadsafe(event.set)

        return set_event

    async def _subscribe_mqtt(self, name: str) -> None:
        def receive(_client: object, _data: object, message: paho.MQTTMessage) -> None:
            reading = json.loads(message.payload)
            self.ledger.streams[name, reading["source"]].add(reading["n"], bool(message.dup))

        client = await self._connect_mqtt(name)
        subscribed = asyncio.Event()
        client.on_message = receive
        client.on_subscribe = self._setter(subscribed)
        client.subscribe("readings/#", qos=1)
        await subscribed.wait()

    async def _publish_mqtt(self, name: str, qos: int) -> None:
        sent = self.ledger.sent[name]
        client = await self._connect_mqtt(name)
        acknowledged = asyncio.Event()
        client.on_publish = self._setter(acknowledged)
        if qos == 1:
            client.on_disconnect = lambda *_: sent.resent.add(sent.acknowledged)
        else:
            client.on_log = republication_recorder(sent)
        while self._is_publishing:
            acknowledged.clear()
            client.publish(f"readings/{name}", json.dumps(_reading(name, sent.acknowledged)), qos)
            await acknowledged.wait()
            sent.acknowledged += 1
            await asyncio.sleep(INTERVAL_S)


def republication_recorder(sent: Sent) -> Callable[..., None]:
    """Return a log callback for paho that records each QoS 2 reading that the device publishes again after its PUBREL.

    MQTT forbids this, and a broker must treat it as a new message. paho 2.2 does it when PUBCOMP was lost and its first
    reconnection attempt fails.
    """
    released = -1

    def record(_client: object, _data: object, _level: int, line: str) -> None:
        nonlocal released
        if line.startswith("Sending PUBREL"):
            released = sent.acknowledged
        elif line.startswith("Sending PUBLISH") and released == sent.acknowledged:
            sent.resent.add(released)

    return record


def _reading(source: str, number: int) -> dict[str, Any]:
    return {"topic": f"readings/{source}", "source": source, "n": number, "marker": MARKER}


async def _count_missing(due: set[tuple[str, int]], subscription: AsyncIterator[Any], timeout_s: float) -> int:
    missing = set(due)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            async for notification in subscription:
                missing.discard((notification.attributes["source"], notification.attributes["n"]))
                if not missing:
                    break
    return len(missing)
