"""Sends readings by CoAP's Observe with aiocoap, on loopback, and counts the bytes."""

import asyncio
import contextlib
from typing import Any

import aiocoap
import aiocoap.resource
import msgspec

from bench.common.servers import LOOPBACK, unused_port
from bench.edge.sites import until
from bench.papers.measuring import Reading


class _Sensor(aiocoap.resource.ObservableResource):  # type: ignore[misc]  # aiocoap has no type information
    """A CoAP resource that serves the latest reading of one quantity at one station."""

    payload = b""

    async def render_get(self, request: aiocoap.Message) -> aiocoap.Message:
        return aiocoap.Message(payload=self.payload)


class _Relay(asyncio.DatagramProtocol):
    """Forwards datagrams between a server and its one client, and counts them."""

    def __init__(self, server: tuple[str, int]) -> None:
        self.datagrams = self.bytes = 0
        self._server = self._client = server
        self._last: dict[tuple[str, int], bytes] = {}

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, sender: tuple[str, int]) -> None:
        if sender != self._server:
            self._client = sender
        # Do not count retransmissions: on loopback they come from a stalled process, not from packet loss.
        if data != self._last.get(sender):
            self._last[sender] = data
            self.datagrams, self.bytes = self.datagrams + 1, self.bytes + len(data)
        self._transport.sendto(data, self._client if sender == self._server else self._server)


async def observe(readings: list[Reading]) -> tuple[int, list[Reading]]:
    """Observe every sensor that has a reading. Return the bytes in both directions, and the readings received.

    A sensor's first reading answers the registration, and each later one is a confirmable notification.
    """
    site, server, received = aiocoap.resource.Site(), (LOOPBACK, unused_port()), []
    observed: dict[tuple[str, str], tuple[_Sensor, Any]] = {}
    async with contextlib.AsyncExitStack() as stack:
        transport, relay = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: _Relay(server), local_addr=(LOOPBACK, 0)
        )
        stack.callback(transport.close)
        # aiocoap's default transports listen on all addresses.
        stations = await aiocoap.Context.create_server_context(site, server, transports=["simplesocketserver"])
        stack.push_async_callback(stations.shutdown)
        client = await aiocoap.Context.create_client_context(transports=["simple6"])
        stack.push_async_callback(client.shutdown)
        url = f"coap://{LOOPBACK}:{transport.get_extra_info('sockname')[1]}"
        for reading in readings:
            path, payload = (str(reading["station_id"]), reading["quantity"]), msgspec.msgpack.encode(reading)
            if path in observed:
                sensor, notifications = observed[path]
                sensor.payload = payload
                sensor.updated_state()
                answer = await anext(notifications)
            else:
                site.add_resource(path, sensor := _Sensor())
                sensor.payload = payload
                request = client.request(aiocoap.Message(code=aiocoap.GET, uri="/".join((url, *path)), observe=0))
                observed[path] = sensor, aiter(request.observation)
                stack.callback(request.observation.cancel)
                answer = await request.response
            received.append(msgspec.msgpack.decode(answer.payload))
        await until(lambda: relay.datagrams >= 2 * len(readings), "the last acknowledgement")
        return relay.bytes, received
