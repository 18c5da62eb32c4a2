"""A simulated edge, its uplink and its upstream."""

import random

from cluster.uplink.destination import PublishingDestination
from cluster.uplink.forms import Route, gateway_stamp
from cluster.uplink.reading import NoPrivacyRules
from cluster.uplink.settings import OutboxSettings
from cluster.uplink.source import SubscribingSource
from cluster.wire.content import Content, content_attributes
from tests.sim.edge.clients import Publisher, Subscriber
from tests.sim.edge.network import Broker, Clock, UplinkProcess

GATEWAY = Route("house/", stamp=gateway_stamp, corrects_clock=True)


class Site:
    def __init__(self, wanted="true", route=GATEWAY, home=None, city=None, **outbox):
        self.clock = Clock()
        self.home = Broker(self.clock, valid={"forwarded": True}, **home or {})
        self.city = Broker(self.clock, **city or {})
        self.sensor, self.reader = Publisher(self.home, "sensor"), Subscriber(self.city, "reader", wanted)
        self.clients = [self.sensor, self.reader]

        def parts():
            ends = SubscribingSource("uplink"), PublishingDestination("house")
            return OutboxSettings(**outbox), route, *ends, NoPrivacyRules()

        self.process = UplinkProcess(random.Random(0), self.home, self.city, parts)
        self.run(2)

    @property
    def status(self):
        return self.process.machine.status()

    @property
    def numbers(self):
        return [one["n"] for one in self.reader.received]

    def run(self, seconds=1.5, step_ms=100):
        for _ in range(round(1000 * seconds / step_ms)):
            self.clock.ms += step_ms
            for one in (*self.clients, self.process, self.home, self.city):
                one.step()

    def publish(self, numbers, **attributes):
        for n in numbers:
            self.sensor.publish({"n": n, **attributes})
        self.run(0.7)

    def mqtt(self, topic, payload, **content):
        self.sensor.publish(content_attributes(Content(payload=payload, **content), 65_536) | {"topic": topic})

    def reconnect(self):
        self.process.is_cut = False
        self.run(2.5)

    def retained(self):
        late = Subscriber(self.city, "late", "true", durable=False, initial="valid")
        self.clients.append(late)
        self.run(0.6)
        self.clients.remove(late)
        return late.received
