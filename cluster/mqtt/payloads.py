"""Converts an SDK publication to an MQTT message. `cluster/payloads/` converts in the opposite direction."""

from collections.abc import Mapping
from typing import Final

import msgspec

from cluster.language.inputs import tree_inputs
from cluster.language.tree import Tree
from cluster.mqtt.topics import is_topic, topic_of_client
from cluster.payloads.decoded import Value
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.payloads.sparkplug import SOURCE_NAMES

__all__ = ["SDK_QOS", "PayloadReader", "PayloadRule", "message_of", "tests_metrics"]

SDK_QOS: Final = 1
"""The QoS with which an SDK publication counts as published."""

_to_json = msgspec.json.Encoder().encode


def message_of(attributes: Mapping[str, Value], client_id: str) -> tuple[str, bytes]:
    """Return the MQTT topic and JSON payload for an SDK publication.

    The topic is the attribute `topic` if that is a valid topic name, otherwise `kittiwake/CLIENT_ID`.
    """
    topic = attributes.get("topic")
    if not is_topic(topic):
        return topic_of_client(client_id), _to_json(attributes)
    others = {**attributes}
    del others["topic"]
    return topic, _to_json(others)


def tests_metrics(tree: Tree) -> bool:
    """Return whether a filter tests an attribute that can differ between the parts of a divided message."""
    return any(not name.startswith(("edge.", "origin.")) for name in tree_inputs(tree) - SOURCE_NAMES)
