"""Formats the broker's metrics as `$SYS/broker/` messages for one client.

A new subscription gets all matching metrics as retained messages, and afterwards only changed values. The messages have
QoS 0 and are never queued. Filters and permissions see the attributes `topic` and `value`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from operator import attrgetter

import msgspec

from cluster.language.evaluate import evaluate
from cluster.mqtt.packets import Properties, PublishPacket
from cluster.mqtt.subscribing import MqttSubscription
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
    waiting = [held for held in subscriptions if held.is_open and held.metrics is not values]  # not yet served these
    # Serve the longest-waiting subscriptions first, since new values may arrive before all have been served.
    due = sorted(waiting, key=attrgetter("metrics_turn"))[:SUBSCRIPTIONS_AT_ONCE]
    for topic, value in values.items() if due else ():
        attributes = {"topic": topic, "value": value}
        if not admits(msgspec.msgpack.encode(attributes)):
            continue
        copies: dict[str, list[MqttSubscription]] = {}
        for held in due:
            # `metrics` is None for a new subscription. Retain Handling 2 declines the initial values.
            is_new = held.options.retain_handling < 2 if held.metrics is None else held.metrics.get(topic) != value
            if is_new and topic_matches(held.asked.topic_filter, topic) and evaluate(held.asked.filter, attributes):
                copies.setdefault(held.copy_name(separate), []).append(held)
        for matching in copies.values():
            retained = any(held.metrics is None or held.options.retain_as_published for held in matching)
            identifiers = tuple(held.identifier for held in matching if held.identifier)
            properties = Properties(subscription_identifier=identifiers)
            yield PublishPacket(matching[0].asked.echo + topic, str(value).encode(), 0, retained, properties=properties)
    turn = 1 + max(held.metrics_turn for held in subscriptions) if due else 0
    for held in due:
        held.metrics, held.metrics_turn = values, turn
