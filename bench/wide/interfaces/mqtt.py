"""Publishing and subscribing by MQTT, at Kittiwake or Mosquitto."""

import asyncio
from itertools import batched

from bench.wide.case import TAIL_S, Trial
from bench.wide.inputs import PLAIN, Format, readings
from bench.wide.mqtt_client import (
    DEVICES,
    Fleet,
    MqttClient,
    connected,
    encoded,
    expect_messages,
    messages_of,
    subscribing,
    topic_filter,
)
from cluster.mqtt.packets import PublishPacket, UnsubscribePacket, Will

UNSUBSCRIBED_AT_ONCE = 25
FILTERS_PER_PACKET = 100


async def publish(
    trial: Trial,
    count: int = 10_000,
    devices: int = DEVICES,
    form: Format = PLAIN,
    values: int = 1,
    qos: int = 1,
    *,
    by_websocket: bool = False,
) -> None:
    """Each device sends one message at a time, and a subscriber receives all."""
    fleet = await Fleet.connect(trial, devices, form, by_websocket=by_websocket)
    sent = fleet.assigned(messages_of(readings(trial.rng, trial.count(count), devices, values), form, qos=qos))
    async with trial.measuring(len(sent)):
        await fleet.send(sent)
    fleet.check()


async def _retain(trial: Trial, topics: int) -> list[PublishPacket]:
    """Retain a message for each of this many stations, until the trial ends."""
    (device,) = await connected(trial, 1)
    messages = messages_of(readings(trial.rng, topics, topics), retain=True)
    await device.request(*encoded(messages))
    deletions = [PublishPacket(one.topic, b"", 1, True, packet_id=one.packet_id) for one in messages]
    trial.cleanup.push_async_callback(device.request, *encoded(deletions))
    return messages


async def publish_retained(trial: Trial, topics: int) -> None:
    """Each device replaces one retained message at a time, and a subscriber receives all."""
    topics, count = trial.count(topics), trial.count(10_000)
    fleet = await Fleet.connect(trial)
    earlier = await _retain(trial, topics)
    await fleet.skip(len(earlier))
    messages = messages_of(readings(trial.rng, count, topics), retain=True)
    sent = fleet.assigned(messages)
    async with trial.measuring(count):
        await fleet.send(sent)
    fleet.check()
    (latecomer,) = await connected(trial, 1)
    await latecomer.subscribe(topic_filter())
    await latecomer.wait_for(topics)
    expect_messages(latecomer.messages, {one.topic: one for one in (*earlier, *messages)}.values())


async def fetch_all_retained(trial: Trial, topics: int) -> None:
    """A wildcard subscription receives all retained messages."""
    messages = await _retain(trial, trial.count(topics))
    clients = await connected(trial, 5)
    async with trial.measuring(len(clients) * len(messages)):
        for client in clients:
            await client.subscribe(topic_filter())
            await client.wait_for(len(messages))
    for client in clients:
        expect_messages(client.messages, messages)


async def fetch_retained(trial: Trial, topics: int, per_packet: int) -> None:
    """A client subscribes to a tenth of the retained topics by name, and waits for the messages of each packet."""
    messages = await _retain(trial, trial.count(topics))
    wanted = trial.rng.sample(messages, max(len(messages) // 10, 1))
    (client,) = await connected(trial, 1)
    async with trial.measuring(len(wanted)):
        for batch in batched(wanted, per_packet):
            expected = len(client.messages) + len(batch)
            await client.subscribe(*(one.topic for one in batch))
            await client.wait_for(expected)
    expect_messages(client.messages, wanted)


async def _expect_only(client: MqttClient, subscribed: list[str], others: list[str]) -> None:
    """Publish on these topics, and check that the client receives only the subscribed ones."""
    messages = [PublishPacket(topic, b"1", 1, packet_id=n + 1) for n, topic in enumerate([*others, *subscribed])]
    await client.request(*encoded(messages))
    await client.wait_for(len(subscribed))
    expect_messages(client.take(), messages[len(others) :])


def _topics(trial: Trial, count: int) -> list[str]:
    return [f"home/{trial.rng.getrandbits(48):x}/state" for _ in range(count)]


async def subscribe_and_unsubscribe(trial: Trial) -> None:
    """A client subscribes to a topic and unsubscribes, one request at a time."""
    (client,) = await connected(trial, 1)
    kept, *topics = _topics(trial, 1 + trial.count(300))
    await client.subscribe(kept)

    async def open_and_close(topic: str) -> None:
        await client.subscribe(topic)
        await client.request(*encoded([UnsubscribePacket(1, (topic,))]))

    await trial.one_at_a_time(open_and_close, topics)
    await _expect_only(client, [kept], topics)


async def unsubscribe(trial: Trial, among: int) -> None:
    """A client with this many subscriptions sends 25 UNSUBSCRIBE packets at a time, each with one topic."""
    (client,) = await connected(trial, 1)
    topics = _topics(trial, max(trial.count(among), 2 * UNSUBSCRIBED_AT_ONCE))
    await client.subscribe(*topics)
    await trial.settle()
    for _ in range(trial.count(20)):
        kept, *leaving = trial.rng.sample(topics, 1 + UNSUBSCRIBED_AT_ONCE)
        packets = encoded(UnsubscribePacket(n + 1, (topic,)) for n, topic in enumerate(leaving))
        async with trial.measuring(len(packets), settles=False):
            await client.request(*packets)
        await _expect_only(client, [kept], leaving)
        await client.subscribe(*leaving)
        await asyncio.sleep(TAIL_S)


async def visit(trial: Trial, *, with_will: bool = False) -> None:
    """A client connects, subscribes, publishes, receives its message and leaves; then the next one does."""
    (watcher,) = await connected(trial, 1)
    await watcher.subscribe("wills/#")

    async def connect_and_leave(topic: str) -> None:
        client = MqttClient()
        await client.connect(trial.server.mqtt_port, topic, Will(f"wills/{topic}", b"gone") if with_will else None)
        await client.subscribe(topic)
        await _expect_only(client, [topic], [])
        client.close()

    await trial.one_at_a_time(connect_and_leave, _topics(trial, trial.count(200)))
    await _expect_only(watcher, ["wills/none"], [])


class _Ranges:
    """Clients with `where/` filters. Each filter has a range of `level` that is one wide, and no two overlap."""

    def __init__(self, trial: Trial, clients: list[MqttClient], count: int) -> None:
        self._trial = trial
        self._lows: dict[MqttClient, list[int]] = {client: [] for client in clients}
        for place, low in enumerate(trial.rng.sample(range(10**9), count)):
            self._lows[clients[place % len(clients)]].append(low)
        self._packets = {client: self._subscriptions(lows) for client, lows in self._lows.items()}

    @staticmethod
    def _subscriptions(lows: list[int]) -> list[bytes]:
        filters = (f"where/level >= {low} and level < {low + 1}/devices/#" for low in lows)
        return encoded(subscribing(batch, n + 1) for n, batch in enumerate(batched(filters, FILTERS_PER_PACKET)))

    async def open(self) -> None:
        await asyncio.gather(*(client.request(*packets) for client, packets in self._packets.items()))

    async def check(self) -> None:
        """Send a reading into one range of each client, and check that each client receives only its own."""
        chosen = {client: self._trial.rng.choice(lows) for client, lows in self._lows.items() if lows}
        messages = messages_of({"station": "probe/range", "level": low + 0.5} for low in chosen.values())
        (device,) = await connected(self._trial, 1)
        await device.request(*encoded(messages))
        for client, message in zip(chosen, messages, strict=True):
            await client.wait_for(1)
            expect_messages(client.messages, [message])


async def open_filters(trial: Trial, count: int) -> None:
    """200 clients open this many different `where/` filters."""
    ranges = _Ranges(trial, await connected(trial, DEVICES), trial.count(count))
    async with trial.measuring(trial.count(count)):
        await ranges.open()
    await ranges.check()


async def publish_beside_filters(trial: Trial, count: int) -> None:
    """The plain load, beside this many filters that it does not match."""
    ranges = _Ranges(trial, await connected(trial, DEVICES), trial.count(count))
    await ranges.open()
    await publish(trial)
    await ranges.check()
