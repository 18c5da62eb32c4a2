"""Offers a load at a rate, or without pause."""

import itertools
import json
import time
from collections.abc import Callable, Sequence

import msgspec
import numpy as np

from bench.estimate.clients import WINDOW, Device, Gateway, SdkSubscriber
from bench.estimate.loads import Load, further_filters, range_filter, readings_of
from bench.overload.mqtt.network import LOGINS_S, Address, Client, Network
from bench.overload.mqtt.subscribers import Subscriber
from cluster.wire.columns import UINT32, pack

PARALLEL_LOGINS = 50
TURN_S = 0.001
SENDS_PER_TURN = 200


class Fleet:
    """The clients of a load. The publishers send in turn, and each reading reaches `fan_out` of the subscribers."""

    def __init__(self, load: Load, mqtt: Address, sdk: Address) -> None:
        self._load = load
        self._networks = over_mqtt, over_sdk = Network(mqtt), Network(sdk)
        over_sdk.epoll.close()
        over_sdk.epoll, over_sdk.clients = over_mqtt.epoll, over_mqtt.clients  # one turn then serves both ports
        self._publishers = _gateways(load, over_sdk) if load.batch else _devices(load, over_mqtt)
        self._subscribers = [
            SdkSubscriber(over_sdk, f"range-{number}", [text])
            if load.has_sdk_subscribers
            else Subscriber(
                over_mqtt, f"range-{number}", f"where/{text}/#", qos=load.qos, is_clean=not load.is_persistent
            )
            for number, text in enumerate(load.fan_out * list(map(range_filter, range(load.ranges))))
        ]
        self._further = SdkSubscriber(over_sdk, "filters", further_filters(load))
        self._readings_each = load.batch or 1
        self._sends = 0
        self._random = np.random.default_rng(1)

    @property
    def delivered(self) -> float:
        """The number of readings that have reached their subscribers."""
        return sum(one.count for one in self._subscribers) / self._load.fan_out

    def log_in(self) -> None:
        """Connect all clients, and subscribe. Raises TimeoutError."""
        clients: list[Client] = [*self._subscribers, self._further, *self._publishers]
        for some in itertools.batched(clients, PARALLEL_LOGINS, strict=False):
            self._connect(some)
        self._wait(lambda: all(one.is_subscribed for one in (*self._subscribers, self._further)), "subscribed")

    def offer(self, per_s: float, seconds: float) -> float:
        """Publish this many readings per second, and return how many per second were delivered."""
        owed, delivered = 0.0, self.delivered
        began_s = now_s = time.monotonic()
        while now_s < began_s + seconds:
            time.sleep(max(now_s + TURN_S - time.monotonic(), 0))
            before_s, now_s = now_s, time.monotonic()
            mean = per_s / self._readings_each * (now_s - before_s)
            owed += self._random.poisson(mean) if self._load.is_random else mean
            self._receive()
            owed -= self._send(int(owed))
        return (self.delivered - delivered) / (now_s - began_s)

    def saturate(self, seconds: float) -> float:
        """Publish whatever the windows allow, and return how many readings per second were delivered."""
        delivered, began_s = self.delivered, time.monotonic()
        while time.monotonic() < began_s + seconds:
            self._receive()
            if not self._send(SENDS_PER_TURN):
                time.sleep(TURN_S)
        self.settle()  # the deliveries come in waves, so a part of one would distort the rate
        return (self.delivered - delivered) / (time.monotonic() - began_s)

    def settle(self) -> None:
        """Wait until the subscribers have as many readings as were sent. Raises TimeoutError."""
        self._wait(lambda: self.delivered == self._sends * self._readings_each, "received each reading once")

    def close(self) -> None:
        for client in list(self._networks[0].clients.values()):
            client.close()
        self._networks[0].epoll.close()

    def _connect(self, clients: Sequence[Client]) -> None:
        for client in clients:
            client.connect()
        self._wait(lambda: all(client.is_online for client in clients), "logged in")

    def _send(self, count: int) -> int:
        """Let up to this many publishers send, and return how many have."""
        # QoS 0 has no acknowledgements, so the deliveries limit what is in flight too.
        free = WINDOW * len(self._publishers) - self._sends + int(self.delivered) // self._readings_each
        first = self._sends
        for _ in range(min(count, free)):
            publisher = self._publishers[self._sends % len(self._publishers)]
            if not publisher.may_publish:
                break
            publisher.publish()
            self._sends += 1
        return self._sends - first

    def _receive(self, longest_wait_s: float = 0) -> None:
        network = self._networks[0]
        for descriptor, mask in network.epoll.poll(longest_wait_s, 1024):
            (client := network.clients[descriptor]).on_event(mask)
            if client.disconnects:
                raise ConnectionError(f"the broker has disconnected {client.name}")
        network.now = time.monotonic()
        network.run_timers()

    def _wait(self, is_done: Callable[[], bool], what: str) -> None:
        deadline_s = time.monotonic() + LOGINS_S
        while not is_done():
            self._receive(0.01)
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"the clients have not {what} within {LOGINS_S:g} s")


def _devices(load: Load, network: Network) -> list[Device | Gateway]:
    payloads = itertools.cycle([json.dumps(one, separators=(",", ":")).encode() for one in readings_of(load)])
    return [Device(network, f"device-{number}", load, payloads) for number in range(load.publishers)]


def _gateways(load: Load, network: Network) -> list[Device | Gateway]:
    readings = [msgspec.msgpack.encode(one | {"topic": f"devices/device-{one['id']}"}) for one in readings_of(load)]
    whole = [some for some in itertools.batched(readings, load.batch, strict=False) if len(some) == load.batch]
    batches = itertools.cycle([(pack(UINT32, map(len, some)), b"".join(some)) for some in whole])
    return [Gateway(network, f"gateway-{number}", load, batches) for number in range(load.publishers)]
