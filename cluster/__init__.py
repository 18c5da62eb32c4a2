"""Kittiwake: content-based publish/subscribe for sensor data.

async with connect("kittiwake://127.0.0.1:7400", client_id="lab") as client: ...       see cluster.client
parse("no2 > 40").matches({"no2": 45.0})                                               see cluster.language

The exported names are imported lazily, so a program that only parses filters does not load the client.

The four layers, in the order in which a publication passes them. Each is a state machine that `actors/` runs:

    connection_point/  holds the clients' connections, sessions and queues
    access_point/      routes publications and subscription changes to the matchers
    matcher/           holds a share of the subscriptions, and finds those that match a publication
    exit_point/        merges the results, and returns them to the connection points once and in order

What makes the layers a cluster:

    coordinator/       decides the membership, scales the cluster and replaces dead processes
    view/              the agreed list of slices, and the subscriptions that each matcher owns
    membership/        joining, heartbeats and leaving, and the fence of a connection point that is cut off
    messages/          the messages between slices, and the events and instructions of the state machines
    wire/              client frames, encodings and lanes

What a subscription can ask for:

    language/          filters: their syntax, normal form and evaluation
    areas/             reads areas and zones from GeoJSON and WKT files
    index/             the matching index
    rules/             stateful rules, such as alarms and aggregates
    conditions/        named rules that the cluster runs itself
    interest/          announced sources, and whether any subscription wants them

How readings enter and leave:

    mqtt/              MQTT packets, and their translation to client frames
    payloads/          converts a topic and payload to attributes
    ngsi/              the data model of FIWARE NGSI-v2
    uplink/            forwards readings to another broker through an outbox on disk
    links/             forwards readings between clusters, or to and from an MQTT broker

Operating a cluster:

    config/            the settings
    users/             authentication and permissions
    metrics/           the metrics
    health/            decides whether the system is healthy
    admin              scales and inspects a running cluster from Python

Libraries that may use sockets, files or an event loop:

    client/            the Python SDK
    public             its public names
    sdk/               the package `kittiwake`, which exports them
    readings/          readers of input files, and generated sample data
    output/            the matched output, a durable log of publications
    spark/             reads and analyses that log with Apache Spark
    testing/           a whole cluster in one process

Used throughout:

    errors             the exceptions for expected failures
    quota              each user's share of a common pool
    reservations       reserves memory for large packets and request bodies before they are read
    failure_policy     decides whether a failed delivery is the item's fault or the destination's
    helpers/           time, text, files and YAML
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from cluster.client import Client, Notification, Subscription, connect, connect_sync
    from cluster.errors import (
        ConnectionLostError,
        FilterError,
        KittiwakeError,
        OverloadedError,
        PolicyError,
        RefusedError,
        RejectedError,
    )
    from cluster.language.builder import F
    from cluster.language.filter import Filter, parse
    from cluster.language.queue_policy import latest_per_key

__all__ = [
    "Client",
    "ConnectionLostError",
    "F",
    "Filter",
    "FilterError",
    "KittiwakeError",
    "Notification",
    "OverloadedError",
    "PolicyError",
    "RefusedError",
    "RejectedError",
    "Subscription",
    "connect",
    "connect_sync",
    "latest_per_key",
    "parse",
]

_MODULES = {
    "client": ("Client", "Notification", "Subscription", "connect", "connect_sync"),
    "errors": tuple(name for name in __all__ if name.endswith("Error")),
    "language": ("F", "Filter", "parse"),
    "language.queue_policy": ("latest_per_key",),
}


def __getattr__(name: str) -> Any:
    from importlib import import_module

    for module, names in _MODULES.items():
        if name in names:
            value = globals()[name] = getattr(import_module(f"{__name__}.{module}"), name)
            return value
    if not name.startswith("_"):
        try:
            return import_module(f"{__name__}.{name}")  # lets `import cluster` expose cluster.client
        except ModuleNotFoundError as error:
            if error.name != f"{__name__}.{name}":
                raise
    raise AttributeError(f"module 'cluster' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, *_MODULES})
