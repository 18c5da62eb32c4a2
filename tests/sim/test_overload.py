"""A fleet overloads a broker whose work takes simulated time. Only a subscriber's own slowness may cost it messages."""

import random
from collections import deque

import pytest

from cluster.config import Config, Durable, Flow
from cluster.connection_point.delivery.prompt_subscribers import GRACE_US
from cluster.health.verdict import ROUND_TRIP_GAUGE, SLOWED_GAUGE, WINDOW_GAUGE
from cluster.messages import COORDINATOR_PEER, ClientBytes, ClientConnected, RoundEnded, Tick
from cluster.mqtt import packets
from cluster.mqtt.delivering import RECEIVE_WINDOW
from cluster.mqtt.encoding import encode
from cluster.mqtt.reader import PacketReader
from cluster.testing.assembly import Assembly

DEVICES, WINDOW = 30, 20
MESSAGE_US, TURN_US = 100, 500
"""What the broker needs to accept a message, and for each turn of its event loop."""
CAPACITY = 1_000_000 // MESSAGE_US
TICK_US = 50_000
CONFIG = Config(flow=Flow(queue_messages=400), durable=Durable(queue_messages=2000))


class Client:
    """An MQTT 5 client whose packets reach the broker `delay_us` after their cause."""

    def __init__(self, broker, name, delay_us=0, *, clean=False, window=None, keep_alive=0):
        self.broker, self.name, self.delay_us = broker, name, delay_us
        self.reader, self.up = PacketReader(1 << 20, version=5), deque()
        self.received, self.published, self.acknowledged = [], 0, 0
        self.floods, self.qos = False, 1
        properties = packets.Properties(session_expiry_interval=0 if clean else 3600, receive_maximum=window)
        broker.connect(self)
        self.send(
            packets.ConnectPacket(
                version=5, client_id=name, clean_start=clean, keep_alive=keep_alive, properties=properties
            )
        )

    def send(self, packet):
        self.up.append((self.broker.now_us + self.delay_us, encode(packet, 5)))

    def fill_window(self):
        while self.floods and self.published - self.acknowledged < WINDOW:
            self.published += 1
            self.send(
                packets.PublishPacket(f"fleet/{self.name}", b"%d" % self.published, self.qos, packet_id=self.published)
            )

    def receive(self, data):
        for packet in self.reader.feed(data or b""):
            match packet:
                case packets.PubackPacket():
                    self.acknowledged += 1
                case packets.PubrecPacket():
                    self.acknowledged += 1
                    self.send(packets.PubrelPacket(packet.packet_id))
                case packets.PubrelPacket():
                    self.send(packets.PubcompPacket(packet.packet_id))
                case packets.PublishPacket():
                    self.received.append((packet.topic, int(packet.payload)))
                    if packet.qos:
                        self.send((packets.PubackPacket, packets.PubrecPacket)[packet.qos - 1](packet.packet_id))
        self.fill_window()


class Broker:
    """One process with all layers. Each turn reads every socket, as an event loop does, and then commits."""

    def __init__(self, commit_us=0, config=CONFIG):
        self.now_us = self._ticked_us = 1_000_000
        self.clients, self.slowed, self.unread_us = [], set(), 0
        self._commit_us, self._stored_us, self._last_turn_us = commit_us, 0, 0
        self._assembly = Assembly(
            config, lambda _, number, data: self.clients[number - 1].receive(data), now_ms=lambda: self.now_us // 1000
        )
        while not self._assembly.serving:
            self.run(0.01)
        (self._point,) = self._assembly.serving
        self.devices = [Client(self, f"d{number}") for number in range(DEVICES)]

    def connect(self, client):
        self.clients.append(client)
        self._assembly.feed(self._point, ClientConnected(len(self.clients), "127.0.0.1", "", "mqtt"))

    def subscriber(self, delay_us=0, topics="fleet/#", qos=1, **options):
        client = Client(self, f"s{len(self.clients)}", **options)
        client.send(packets.SubscribePacket(1, (packets.TopicRequest(topics, qos),)))
        self.run(0.3)
        client.delay_us = delay_us
        return client

    def flood(self, seconds):
        """Let the devices publish as fast as they can, and return the acknowledged messages per second."""
        before, began_us = self.acknowledged, self.now_us
        for device in self.devices:
            device.floods = True
            device.fill_window()
        self.run(seconds)
        for device in self.devices:
            device.floods = False
        return (self.acknowledged - before) * 1e6 / (self.now_us - began_us)

    @property
    def acknowledged(self):
        return sum(device.acknowledged for device in self.devices)

    @property
    def gauges(self):
        return self._assembly.roles[self._point].machine.gauges()

    @property
    def parts(self):
        return self._assembly.roles[self._point].machine.parts

    def stall(self, stalled_ms):
        self.now_us += 1000 * stalled_ms
        for peer in (COORDINATOR_PEER, *self._assembly.roles):
            self._assembly.feed(peer, Tick(self.now_us // 1000, stalled_ms, self.now_us))

    def run(self, seconds):
        until_us = self.now_us + 1e6 * seconds
        while self.now_us < until_us:
            self._turn()

    def _turn(self):
        assembly, began_us = self._assembly, self.now_us
        for number, client in enumerate(self.clients, 1):
            data = b""
            while client.up and client.up[0][0] <= began_us:
                data += client.up.popleft()[1]
            if data:
                accepted = self.counter("accepted")
                assembly.feed(self._point, ClientBytes(number, data, self.now_us))
                self.now_us += MESSAGE_US * (self.counter("accepted") - accepted)
        self.now_us += TURN_US
        if self.now_us - self._ticked_us >= TICK_US:
            self._ticked_us = self.now_us
            for peer in (COORDINATOR_PEER, *assembly.roles):
                assembly.feed(
                    peer, Tick(self.now_us // 1000, 0, self.now_us, 0, self.unread_us, is_busy=not self._commit_us)
                )
            if assembly.serving and self.clients:
                self.slowed |= {key.removeprefix(SLOWED_GAUGE) for key in self.gauges if key.startswith(SLOWED_GAUGE)}
        if self.now_us >= self._stored_us and assembly.unsynced():
            self._stored_us = self.now_us + self._commit_us
            for peer in assembly.unsynced():
                assembly.sync(peer)
        turn_us = self.now_us - began_us
        ended = RoundEnded(now_us=self.now_us, turn_us=self._last_turn_us + turn_us)
        while assembly.lanes or assembly.touched:
            while assembly.lanes:
                assembly.deliver(*next(iter(assembly.lanes)))
            for peer in sorted(assembly.touched):
                assembly.feed(peer, ended)
                assembly.touched.discard(peer)
        self._last_turn_us = turn_us

    def counter(self, name):
        return self._assembly.roles[self._point].machine.counters[name]


def has_everything(broker, *subscribers):
    """Return whether the subscribers have each acknowledged message once, and each has them in order."""
    broker.run(1)
    streams = [one.received for one in subscribers]
    owed = [(f"fleet/{one.name}", number + 1) for one in broker.devices for number in range(one.acknowledged)]
    is_ordered = all(sorted(one, key=lambda message: message[0]) == sorted(one) for one in streams)
    return is_ordered and sorted(owed) == sorted(message for one in streams for message in one)


@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize("window", [20, 100])
def test_a_prompt_subscriber_misses_nothing(clean, window):
    broker = Broker()
    subscriber = broker.subscriber(clean=clean, window=window)
    broker.flood(2)
    assert broker.acknowledged > 2 * CONFIG.durable.queue_messages
    assert broker.acknowledged - len(subscriber.received) <= CONFIG.flow.queue_messages + clean * RECEIVE_WINDOW
    assert has_everything(broker, subscriber)
    assert broker.slowed == {f"window:{subscriber.name}" if window < 100 else "process"}


def test_the_members_of_a_shared_subscription_miss_nothing():
    broker = Broker()
    members = [broker.subscriber(topics="$share/all/fleet/#", clean=clean, window=50) for clean in (False, True)]
    broker.flood(1)
    assert has_everything(broker, *members)


@pytest.mark.parametrize(("clean", "commit_us"), [(True, 0), (False, 0), (False, 40_000)])
def test_the_brokers_steps_of_qos_2_do_not_count_against_a_subscriber(clean, commit_us):
    broker = Broker(commit_us)
    subscriber = broker.subscriber(qos=2, clean=clean, window=100)
    for device in broker.devices:
        device.qos = 2
    broker.flood(3 if commit_us else 1)
    assert not broker.gauges["dropped"]
    assert broker.acknowledged - len(subscriber.received) <= CONFIG.flow.queue_messages + clean * RECEIVE_WINDOW


def test_a_slow_disk_does_not_count_against_a_subscriber():
    broker = Broker(commit_us=40_000)
    subscriber = broker.subscriber(window=200)
    broker.flood(2)
    assert broker.acknowledged > 2 * CONFIG.durable.queue_messages
    assert has_everything(broker, subscriber)
    assert "disk" in broker.slowed


@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize(
    ("window", "delay_us"),
    [
        pytest.param(1, 0, id="tiny window"),
        pytest.param(100, 300_000, id="distant"),
        pytest.param(100, 1 << 40, id="stalled"),
    ],
)
def test_a_slow_subscriber_loses_its_own_messages_and_does_not_throttle_the_fleet(clean, window, delay_us):
    broker = Broker()
    prompt, slow = broker.subscriber(), broker.subscriber(delay_us, clean=clean, window=window)
    broker.flood(4 * GRACE_US / 1e6)
    assert broker.flood(0.8) > 0.8 * CAPACITY
    assert has_everything(broker, prompt)
    assert broker.gauges["dropped"] > 0
    assert len(slow.received) < len(prompt.received)


def test_a_subscriber_that_stops_with_a_part_of_its_window_is_slow_at_once():
    broker = Broker()
    subscriber = broker.subscriber(1 << 40, window=100)
    broker.flood(0.05)
    subscriber.up = deque((0, data) for _, data in list(subscriber.up)[:99])
    broker.flood(6 * GRACE_US / 1e6)
    assert broker.flood(0.5) > 0.8 * CAPACITY


def test_a_stall_of_the_broker_does_not_count_against_a_subscriber():
    broker = Broker()
    subscriber = broker.subscriber(window=100, clean=True)
    broker.flood(0.5)
    broker.stall(8000)
    broker.flood(0.5)
    assert has_everything(broker, subscriber)


def test_a_subscriber_that_has_paused_is_prompt_again():
    broker = Broker()
    subscriber = broker.subscriber(600_000, window=100)
    broker.flood(0.6)
    subscriber.delay_us = 0
    broker.flood(1)
    dropped = broker.gauges["dropped"]
    broker.flood(1)
    assert broker.gauges["dropped"] == dropped > 0


def test_publishers_do_not_wait_for_what_was_queued_while_a_subscriber_was_slow():
    broker = Broker()
    subscriber = broker.subscriber(300_000, window=20)
    broker.flood(0.4)
    subscriber.delay_us = 0
    broker.run(0.31)
    device = broker.devices[0]
    before = device.acknowledged
    device.send(packets.PublishPacket("fleet/alarm", b"1", 1, packet_id=65_000))
    while device.acknowledged == before:
        broker.run(0.001)
    assert broker.gauges["durable_queued"] > CONFIG.flow.queue_messages


@pytest.mark.parametrize(("unread_us", "connections"), [(0, DEVICES), (3_000_000, DEVICES + 1)])
def test_the_wait_of_a_backlog_does_not_count_against_the_keep_alive(unread_us, connections):
    broker = Broker()
    broker.unread_us = unread_us
    Client(broker, "brief", keep_alive=1)
    broker.run(3)
    assert broker.gauges["connections"] == connections


def turns_missed(broker, seconds):
    """Flood, and return the names of the devices that would have missed a turn in the listener's backlog."""
    prompt, connections, missed = broker.parts.prompt_subscribers, range(1, DEVICES + 1), set()
    for _ in range(round(20 * seconds)):
        broker.flood(0.05)
        missed |= {broker.clients[number - 1].name for number in {*connections} - {*prompt.unhindered(connections)}}
    return missed


def half_of_the_fleet(broker, **options):
    subscriber = broker.subscriber(topics="fleet/d0", **options)
    topics = tuple(packets.TopicRequest(f"fleet/d{number}", 1) for number in range(1, DEVICES // 2))
    subscriber.send(packets.SubscribePacket(2, topics))
    broker.run(0.3)
    return subscriber


@pytest.mark.parametrize("clean", [False, True])
def test_only_the_publishers_that_a_subscriber_receives_miss_their_turns(clean):
    broker = Broker()
    half_of_the_fleet(broker, clean=clean, window=100)
    assert turns_missed(broker, 1) == {f"d{number}" for number in range(DEVICES // 2)}
    counts = set()
    for _ in range(20):
        broker.flood(0.05)
        counts.add(broker.parts.prompt_subscribers.hindered_publishers())
    assert max(counts) == DEVICES // 2


def test_a_narrow_subscriber_gets_the_time_of_half_of_its_publishers():
    broker, counts = Broker(), []
    half_of_the_fleet(broker, window=20)
    broker.flood(1)
    for _ in range(20):
        broker.flood(0.05)
        counts.append(broker.parts.prompt_subscribers.hindered_publishers())
    assert max(counts) == DEVICES // 4


def test_a_publisher_that_the_subscriber_no_longer_receives_misses_no_further_turn():
    broker = Broker()
    half_of_the_fleet(broker, window=100)
    assert "d0" in turns_missed(broker, 0.5)
    broker.devices[0].name = "elsewhere"
    broker.flood(0.3)
    broker.parts.prompt_subscribers.received.had_turn([1])
    assert turns_missed(broker, 0.5) == {f"d{number}" for number in range(1, DEVICES // 2)}


@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize("delay_us", [0, 5000])
def test_a_small_window_costs_other_publishers_neither_their_rate_nor_their_turns(clean, delay_us):
    broker = Broker()
    others = broker.devices[DEVICES // 2 :]
    subscriber = half_of_the_fleet(broker, clean=clean, window=20)
    subscriber.delay_us = delay_us
    broker.flood(0.5)
    before, began_us = sum(one.acknowledged for one in others), broker.now_us
    assert not turns_missed(broker, 1)
    assert (sum(one.acknowledged for one in others) - before) * 1e6 / (broker.now_us - began_us) > 0.9 * CAPACITY / 2
    assert broker.parts.prompt_subscribers.hurried == [len(broker.clients)]
    assert not broker.gauges["dropped"]


@pytest.mark.parametrize("commit_us", [0, 20_000])
def test_the_limit_of_a_small_window_is_reported_with_its_round_trip(commit_us):
    broker = Broker(commit_us)
    subscriber = broker.subscriber(window=20)
    broker.flood(1.5)
    before = len(subscriber.received)
    broker.flood(0.5)
    assert broker.slowed == {f"window:{subscriber.name}"}
    assert broker.gauges[WINDOW_GAUGE + subscriber.name] == 20
    trips = (len(subscriber.received) - before) / 20
    assert broker.gauges[ROUND_TRIP_GAUGE + subscriber.name] == pytest.approx(500_000 / trips, rel=0.5)


def test_publishers_go_on_while_a_small_window_works_off_its_first_backlog():
    broker = Broker(20_000, Config())
    broker.subscriber(window=20)
    broker.flood(0.5)
    assert broker.gauges["durable_queued"] > 1500
    assert broker.flood(2) > 200
    assert not broker.gauges["dropped"]


@pytest.mark.parametrize("seed", range(4))
def test_forgotten_sessions_pay_for_a_flood_at_the_shared_limit(seed):
    rng, total = random.Random(seed), 100_000
    broker = Broker(rng.choice((0, 5000)), Config(flow=CONFIG.flow, durable=Durable(total_bytes=total)))
    forgotten = [broker.subscriber(topics=rng.choice(("fleet/#", f"fleet/d{number}"))) for number in range(6)]
    forgotten.append(broker.subscriber())
    absent = broker.subscriber(topics="alarms")
    for one in (*forgotten, absent):
        one.send(packets.DisconnectPacket())
    readers = {
        device: broker.subscriber(topics=f"fleet/{device.name}", window=window)
        for device, window in zip(rng.sample(broker.devices, 3), (1, 10, 1000), strict=True)
    }
    siren = Client(broker, "siren")
    for number in range(1, 11):
        siren.send(packets.PublishPacket("alarms", b"%d" % number, 1, packet_id=number))
        broker.flood(rng.uniform(0.02, 0.05))
        assert broker.gauges["durable_bytes"] <= 1.25 * total
    broker.run(1.5)
    assert broker.gauges["dropped_quota"] > 1000
    assert 0.5 * total < broker.gauges["durable_bytes"] <= total  # the readers have freed their part
    for device, reader in readers.items():
        assert [number for _, number in reader.received] == list(range(1, device.acknowledged + 1))
    returned = Client(broker, absent.name)
    broker.run(0.3)
    assert [number for _, number in returned.received] == list(range(1, 11))
