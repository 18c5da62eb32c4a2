"""A cluster in this process, on real sockets, with the limits that the public suites assume."""

import asyncio
from collections.abc import Callable

from cluster import connect
from cluster.config import ClientLimits, Flow, MqttSettings
from tests.support.brokers.shells import sockets


def with_broker[Result](work: Callable[[tuple[str, int]], Result]) -> Result:
    """Call `work` with the address of a new cluster's MQTT port."""

    async def serve() -> Result:
        limits = {"client_limits": ClientLimits(frame_bytes=4 << 20), "flow": Flow(publish_window_bytes=8 << 20)}
        async with sockets(mqtt=MqttSettings(port=0, keep_alive_s_max=60), **limits) as cluster:
            # The first match loads the compiled index, which may take longer than a test waits.
            async with connect(cluster.doors[0]) as client:
                await client.subscribe("exists n")
                await client.publish({"n": 1})
            (row,) = [row for row in cluster.coordinator.status()["members"] if row["mqtt_address"]]
            host, _, port = row["mqtt_address"].rpartition(":")
            return await asyncio.to_thread(work, (host, int(port)))

    return asyncio.run(serve())
