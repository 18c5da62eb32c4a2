"""The load in which matching dominates: SDK publishers, and many filters that an index can hardly narrow down.

The filters are those of the workload `heavy` (`bench/workloads.py`). The light devices and the subscribers of the
ranges stay MQTT clients.
"""

import asyncio
import contextlib
import math
from typing import Any

import numpy as np

from bench.autoscale.devices import SUBSCRIBERS, Source
from bench.autoscale.fleet import Fleet
from bench.overload.mqtt.case import DEVICE_BASE, LIGHT_DEVICES, NO2_BASE, NUMBER_BASE, no2_of
from bench.overload.mqtt.network import Address
from bench.workloads import HEAVY_SENSORS, HEAVY_VALUES, HeavyFilters
from cluster import Client, connect
from cluster.client.streams import SubscriptionGroup

DEVICES_EACH = 20
"""A publisher is a gateway, with the window and the queue of this many devices."""
CLIENT_FILTERS = 28_000
"""The most filters of one subscriber. With more subscribers, the cluster could grow while the filters are opened."""
CALM_S = 3
"""The pause after opening the filters, in which the worker's measured load falls again."""
SAMPLES = np.random.default_rng(1).integers(0, HEAVY_VALUES, (1009, len(HEAVY_SENSORS)))
"""The sensors' values, through which each publisher cycles."""
_SAMPLE_ATTRIBUTES = [dict(zip(HEAVY_SENSORS, row, strict=True)) for row in SAMPLES.tolist()]


def sample_of(index: int, number: int) -> int:
    return (index * 101 + number) % len(SAMPLES)


def heavy_filters(count: int, seed: int) -> tuple[list[str], set[int]]:
    """Return filters, and the samples that match any of them."""
    filters = HeavyFilters(count, seed)
    return filters.texts(), {at for at, sample in enumerate(SAMPLES) if filters.any_matches(sample)}


def _client(address: Address, name: str) -> Client:
    user, password = address.credentials or (None, None)
    url = (
        f"kittiwakes://localhost:{address.port}" if address.authority else f"kittiwake://{address.host}:{address.port}"
    )
    return connect(
        url, user=user, password=password, ca=address.authority, client_id=f"{user}/{name}", connect_timeout_s=60
    )


class Gateway(Source):
    """An SDK publisher with one batch in flight."""

    window, queue_max = DEVICES_EACH * Source.window, DEVICES_EACH * Source.queue_max

    def __init__(self, address: Address, index: int) -> None:
        super().__init__(index)
        self._client = _client(address, f"gateway-{index}")
        self._has_work = asyncio.Event()
        self.task: asyncio.Task[None] | None = None

    def connect(self) -> None:
        self.task = asyncio.create_task(self._publish())

    def pump(self) -> None:
        self._has_work.set()

    async def _publish(self) -> None:
        async with self._client as client:
            while True:
                while numbers := self.take():
                    await client.publish_many(list(map(self._reading, numbers)))
                    self.acknowledged, self.disconnects = numbers.stop, client.reconnections
                self._has_work.clear()
                await self._has_work.wait()

    def _reading(self, number: int) -> dict[str, Any]:
        return _SAMPLE_ATTRIBUTES[sample_of(self.index, number)] | {
            "topic": f"devices/gateway-{self.index}",
            "id": DEVICE_BASE + self.index,
            "n": NUMBER_BASE + number,
            "no2": NO2_BASE + no2_of(self.index, number, SUBSCRIBERS),
        }


class SdkFleet(Fleet):
    """A fleet whose busy devices are behind gateways."""

    def __init__(self, mqtt: Address, sdk: Address, devices: int, filters: int) -> None:
        self._gateways = [Gateway(sdk, LIGHT_DEVICES + one) for one in range(devices // DEVICES_EACH)]
        super().__init__(mqtt, LIGHT_DEVICES, self._gateways)
        self._sdk, self._stack = sdk, contextlib.AsyncExitStack()
        clients = math.ceil(filters / CLIENT_FILTERS)
        self._filters = [heavy_filters(filters // clients, one) for one in range(clients)]
        self._matches: list[tuple[int, int, int]] = []  # subscriber, publisher and number
        self._readers: list[asyncio.Task[None]] = []

    async def open(self) -> None:
        for place, (texts, _) in enumerate(self._filters):
            client = await self._stack.enter_async_context(_client(self._sdk, f"filters-{place}"))
            self._readers.append(asyncio.create_task(self._read(place, await client.subscribe_many(texts))))
        await asyncio.sleep(CALM_S)

    async def _read(self, place: int, matches: SubscriptionGroup) -> None:
        async for one in matches:
            reading: Any = one.attributes
            self._matches.append((place, reading["id"] - DEVICE_BASE, reading["n"] - NUMBER_BASE))

    async def close(self) -> None:
        """Disconnect the clients, and raise the error of any that has failed."""
        await super().close()
        tasks = [*self._readers, *(one.task for one in self._gateways if one.task)]
        for task in tasks:
            task.cancel()
        for task in tasks:
            with contextlib.suppress(asyncio.CancelledError):
                await task
        await self._stack.aclose()

    def ledger(self) -> dict[str, int]:
        owed = {
            (place, gateway.index, number)
            for place, (_, samples) in enumerate(self._filters)
            for gateway in self._gateways
            for number in range(gateway.acknowledged)
            if sample_of(gateway.index, number) in samples
        }
        counts, received = super().ledger(), set(self._matches)
        counts["owed"] += len(owed)
        counts["missed"] += len(owed - received)
        counts["duplicates"] += len(self._matches) - len(received)
        counts["unexpected"] += sum(sample_of(*key) not in self._filters[place][1] for place, *key in received)
        return counts
