"""Formats the broker's metrics as `$SYS/broker/` messages for one client.

A new subscription gets all matching metrics as retained messages, and afterwards only changed values. The messages have
QoS 0 and are never queued. Filters and permissions see the attributes `topic` and `value`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from operator import attrgetter

import msgspec

from cluster.language.evaluate import evaluate
from cluster.mqtt.packets import Properties, PublishPacket
from cluster.mqtt.subscribing import RETAINED_NEVER, MqttSubscription
from cluster.mqtt.topics import topic_matches

SUBSCRIPTIONS_AT_ONCE = 32
"""Maximum number of a client's subscriptions served per call, so that one client cannot stall the connection point."""


def system_messages(
    subscriptions: Sequence[MqttSubscription],
    values: Mapping[str, int | str],
    admits: Callable[[bytes], bool],
    separate: bool,
) -> Iterator[PublishPacket]:
    """Yield a PUBLISH for each metric value that these subscriptions have not received yet.

    Args:
        admits: Returns whether the user may receive an encoded publication.
        separate: See `MqttSubscription.copy_name`.
    """
    waiting = [one for one in subscriptions if one.is_open and one.metrics is not values]  # not yet served these
    # Serve the longest-waiting subscriptions first, since new values may arrive before all have been served.
    served = sorted(waiting, key=attrgetter("metrics_turn"))[:SUBSCRIPTIONS_AT_ONCE]
    for topic, value in values.items() if served else ():
        attributes = {"topic": topic, "value": value}
        if not admits(msgspec.msgpack.encode(attributes)):
            continue
        copies: dict[str, list[MqttSubscription]] = {}
        for one in served:
            if one.metrics is None:  # a new subscription, which has received no values
                is_new = one.options.retain_handling < RETAINED_NEVER
            else:
                is_new = one.metrics.get(topic) != value
            if is_new and topic_matches(one.parsed.topic_filter, topic) and evaluate(one.parsed.filter, attributes):
                copies.setdefault(one.copy_name(separate), []).append(one)
        for matching in copies.values():
            retain = any(one.metrics is None or one.options.retain_as_published for one in matching)
            identifiers = tuple(one.identifier for one in matching if one.identifier)
            properties = Properties(subscription_identifier=identifiers)
            yield PublishPacket(matching[0].parsed.echo + topic, str(value).encode(), 0, retain, properties=properties)
    turn = 1 + max(one.metrics_turn for one in subscriptions) if served else 0
    for one in served:
        one.metrics, one.metrics_turn = values, turn
