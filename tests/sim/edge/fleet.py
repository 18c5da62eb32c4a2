"""Several simulated gateways that feed the conditions of one cluster."""

import random

import msgspec

from cluster.messages import OperatorRequest
from cluster.uplink.destination import PublishingDestination
from cluster.uplink.ends import Arrival, Source
from cluster.uplink.forms import Route, gateway_stamp
from cluster.uplink.reading import NoPrivacyRules
from cluster.uplink.settings import OutboxSettings
from cluster.wire import frames
from cluster.wire.codec import FrameReader, decode_client_frame
from tests.sim.edge.clients import Subscriber
from tests.sim.edge.network import Broker, Clock, Killed, UplinkProcess


class ListSource(Source):
    """Replaces a gateway's own broker, so that two runs have exactly the same readings and times."""

    def __init__(self):
        super().__init__()
        self.is_open = self.is_subscribed = True

    def stored(self):
        self.arrivals.clear()

    def _unused(self, *_):
        pass

    request_retained = connected = received = tick = _unused


class Gateway(UplinkProcess):
    """With `is_old`, it does not offer to summarise, like a link or a gateway of an earlier release."""

    def __init__(self, city, name):
        self.name, self.log = name, []
        self.settings, self.privacy, self.is_old = OutboxSettings(grace=0), NoPrivacyRules(), False
        self.bytes = 0
        """The size of the compressed frames with publications."""
        super().__init__(random.Random(name), city, city, self._parts)
        self.on_write = self._count

    def _parts(self):
        # As with `send: wanted`. Otherwise a city with `output.all` would get no summaries.
        destination = PublishingDestination(self.name, counts_storage=False, edge="" if self.is_old else self.name)
        return self.settings, Route(stamp=gateway_stamp), ListSource(), destination, self.privacy

    def _count(self, _, data):
        for body in FrameReader(1 << 24).feed(data):
            self.bytes += (4 + len(body)) * isinstance(decode_client_frame(body), frames.Compressed)

    @property
    def status(self):
        return self.machine.status()

    def publish(self, **attributes):
        payload, time_us = msgspec.msgpack.encode(attributes), self.home.wall_us()
        self.log.append(
            Arrival(publication=payload, publisher="sensor", instance=1, sequence=len(self.log) + 1, time_us=time_us)
        )

    def ends(self):
        return [(self.machine.destination, self.upstream)]

    def step(self):
        source = self.machine.source
        source.arrivals += self.log[source.mark[1] :]
        source.mark = 1, len(self.log)
        try:
            super().step()
        except Killed:
            self.restart()


class Fleet:
    """`conditions` has the text of each condition. All are defined with this `place`."""

    def __init__(self, conditions, place="gateways", gateways=4, step_ms=250, **sections):
        self.clock, self.step_ms = Clock(), step_ms
        timing = {"client_heartbeat_ms": 8 * step_ms, "role_lost_ms": 20 * step_ms}
        self.city = Broker(self.clock, timing=timing, **sections)
        for name, text in conditions.items():
            self.ask("conditions", action="define", name=name, text=text, place=place)
        self.reader = Subscriber(self.city, "reader", "exists condition")
        self.clients = [self.reader]
        self.gateways = [Gateway(self.city, f"gateway-{number}") for number in range(gateways)]
        self.run(16 * step_ms / 1000)

    def ask(self, command, **arguments):
        return self.city.assembly.request(OperatorRequest(command, msgspec.json.encode(arguments)))

    def step(self):
        self.clock.ms += self.step_ms
        for one in (*self.clients, *self.gateways, self.city):
            one.step()

    def run(self, seconds):
        for _ in range(round(1000 * seconds / self.step_ms)):
            self.step()

    @property
    def reports(self):
        return [one for one in self.reader.received if one["what"] == "report"]

    def close(self):
        self.city.assembly.roles.clear()  # a matcher's index reserves a lot of address space
