"""Links real brokers, and inspects what crosses the link."""

import contextlib

import msgspec

from actors.services.links.running import LinkSettings, running_link
from cluster.links.directions import LinkOptions
from cluster.mqtt.packets import Properties, PubackPacket, PublishPacket, TopicRequest
from cluster.uplink.settings import BrokerSettings
from cluster.wire.retention import REMOVED, WITHDRAWALS_FILTER
from tests.support.mqtt.device import Device
from tests.support.waiting import until


def overloaded_policy(*partners):
    """Return a policy that no cluster can meet. Each partner is a (URL, maximum subscribers), cheapest first."""
    listed = [
        {"name": f"p{place}", "url": url, "max_subscribers": most, "subscriber_hour": 1 + place}
        for place, (url, most) in enumerate(partners)
    ]
    return msgspec.yaml.encode(
        {
            "apiVersion": "kittiwake/v1",
            "kind": "ScalingPolicy",
            "metadata": {"name": "overloaded"},
            "evaluate_interval_s": 0.1,
            "metrics_interval_s": 0.1,
            "look_back_period_s": 1,
            "slo": [{"name": "subscribing", "metric": "subscribe_ack_ms", "target": 0.001}],
            "layers": {"matcher": {"upscale_delay_s": 0, "triggers": [{"type": "memory", "target_per_replica": 0.5}]}},
            "guards": {"warmup_s": 0},
            "burst": {"after_s": 0, "partners": listed},
        }
    )


@contextlib.asynccontextmanager
async def linked(directory, source, destination, rules=None, name="", **options):
    ends = (one if isinstance(one, BrokerSettings) else BrokerSettings(one) for one in (source, destination))
    settings = LinkSettings(*ends, LinkOptions(**options), name=name, directory=directory, rules=rules)
    async with running_link(settings, print) as link:
        await link.subscribed()
        yield link


def home_filters(broker):
    """Return the filters of the subscriptions that links have at a broker, once the matchers have them."""
    parts = [shell.handler.machine.parts for shell in broker.supervisor.connection_points]
    sessions = [one for each in parts for one in each.table.sessions.values() if "/link/to/" in one.client_id]
    is_settled = not any(each.changes.in_flight for each in parts)
    return (
        [
            held.filter
            for one in sessions
            for held in one.subscription_texts.values()
            if held.filter != WITHDRAWALS_FILTER and REMOVED not in held.filter
        ]
        if is_settled
        else None
    )


async def subscribed_to(broker, text, links=1):
    await until(lambda: [text in one for one in home_filters(broker) or ()].count(True) == links)


async def publish(device, topic, payload, retain=False, **properties):
    device.send(PublishPacket(topic, payload, 1, retain, packet_id=1, properties=Properties(**properties)))
    await device.get(PubackPacket)


async def subscribed(port, name, topics):
    device = await Device().connect(port, name)
    await device.subscribe(TopicRequest(topics))
    return device


async def replayed(link, count):
    """Make a link's source deliver its retained messages again, and wait until the link has seen them."""
    machine = link.forward._machine
    seen, record = [], machine.retained.record_arrivals
    machine.retained.record_arrivals = lambda arrivals, running_us: (
        seen.extend(arrivals) or record(arrivals, running_us)
    )
    link.forward._post(machine.source.request_retained)
    await until(lambda: len(seen) >= count)


def retained_at(broker):
    return sum(len(one.handler.machine.parts.retained.store) for one in broker.supervisor.connection_points)
