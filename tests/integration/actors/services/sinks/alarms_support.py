"""A broker whose sink sends the alarms of one condition, and an Alertmanager."""

import time

from tests.support.brokers.edge import edge_broker
from tests.support.sinks import publish

RULE = "temp is number then when temp > 8 per truck"


def broker_for(directory, receiver, filter="exists condition", **settings):
    sinks = {"a": {"filter": filter, "webhook": {"url": receiver.url}, **settings}}
    return edge_broker(directory, sinks=sinks, conditions={"warm": RULE})


async def report(broker, temp, *trucks, **login):
    await publish(broker, [{"truck": one, "temp": temp} for one in trucks], **login)


async def mute(broker, *subject):
    return (await broker.admin.mute(*subject, until_s=time.time() + 3600)).id


def sent(receiver):
    return [(one.attributes.get("key"), one.attributes["what"]) for one in receiver.accepted]
