"""What the clients are doing when an operation begins. Each state has a client for each kind of session.

A client is connected to the connection point that the operations remove or relieve, unless it names another.
"""

from __future__ import annotations

from functools import partial as kind

from tests.sim.explorer import mqtt, sdk, services

FULL = 2
"""A receive window that the first messages fill."""


def in_all_sessions(state, program, device):
    return {
        f"{state}-sdk": program,
        f"{state}-durable": kind(program, durable=True),
        f"{state}-clean": device,
        f"{state}-persistent": kind(device, persistent=True),
    }


ALWAYS = {
    "p": sdk.Publisher,
    "q": kind(mqtt.Sensor, qos=1, persistent=True),
    # Their connection points see each publication, also one that a moving session has missed.
    "neighbour0": kind(sdk.Reader, slot=0),
    "neighbour1": kind(sdk.Reader, slot=1),
}
SUPPORT = {
    "flood": kind(sdk.BulkPublisher, topic="bulk/drop"),
    "blocked": kind(sdk.BulkPublisher, topic="bulk/block"),
    "keeper": sdk.Keeper,
    "will-watcher": kind(sdk.Reader, slot=1, durable=True, prefix="will/"),
    "shared-neighbour": kind(mqtt.Subscriber, slot=1, share="shared", qos=2, persistent=True),
}
"""These run only for the clients that name them in `needs`."""
STATES = {
    "idle": in_all_sessions("idle", kind(sdk.Reader, prefix="t/"), kind(mqtt.Subscriber, prefix="t/"))
    | {
        "idle-group": kind(sdk.Reader, group="idle"),
        "idle-shared": kind(mqtt.Subscriber, share="shared", qos=2, persistent=True, needs=["shared-neighbour"]),
        "idle-clean-shared": kind(mqtt.Subscriber, share="clean", qos=2),
        "sink": services.Sink,
    },
    "slow": in_all_sessions("slow", kind(sdk.Reader, window=FULL), kind(mqtt.Subscriber, window=FULL)),
    "quota": in_all_sessions(
        "quota",
        kind(sdk.Reader, window=FULL, prefix="bulk/drop", policy="drop_oldest", needs=["flood"]),
        kind(mqtt.Subscriber, prefix="bulk/drop", window=FULL, needs=["flood"]),
    )
    | {"quota-blocking": kind(sdk.Reader, window=FULL, prefix="bulk/block", needs=["blocked"])},
    "behind": {
        "behind-durable": kind(sdk.Behind, window=FULL, prefix="bulk/block", durable=True, needs=["blocked"]),
        "behind-group": kind(sdk.Replaced, window=FULL, prefix="bulk/block", group="behind", needs=["blocked"]),
    },
    "retained": in_all_sessions(
        "retained",
        kind(sdk.Reader, window=FULL, prefix="kept/", initial="valid", needs=["keeper"]),
        kind(mqtt.Subscriber, prefix="kept/", window=FULL, late=True, needs=["keeper"]),
    ),
    # These subscribe while a lane is held, and so find retained messages that are not acknowledged yet.
    "joining": in_all_sessions(
        "joining",
        kind(sdk.Reader, prefix="kept/", initial="valid", joins=True, needs=["keeper"]),
        kind(mqtt.Subscriber, prefix="kept/", late=True, joins=True, needs=["keeper"]),
    ),
    "past": in_all_sessions(
        "past",
        kind(sdk.Reader, window=FULL, since="1h", partial=True),
        kind(mqtt.Subscriber, where="* since 1h partial", window=FULL, late=True),
    ),
    "qos2": {
        "qos2-clean": kind(mqtt.Subscriber, qos=2, window=3, replies=1),
        "qos2-persistent": kind(mqtt.Subscriber, qos=2, window=3, replies=1, persistent=True),
        "qos2-clean-sensor": kind(mqtt.Sensor, qos=2, replies=0, needs=["idle-durable"]),
        "qos2-persistent-sensor": kind(mqtt.Sensor, qos=2, replies=0, persistent=True, needs=["idle-durable"]),
    },
    "changing": in_all_sessions("changing", kind(sdk.Changer, prefix="t/"), mqtt.Changer),
    "manual": {"manual-durable": sdk.Holder, "manual-group": kind(sdk.Holder, group="manual")},
    "offline": {
        "offline-durable": kind(sdk.Absent, durable=True),
        "offline-persistent": kind(mqtt.Absent, persistent=True),
    },
    "rule": in_all_sessions("rule", sdk.Counting, mqtt.Counting) | {"condition": services.Condition},
    "will": {
        "will-clean": kind(mqtt.WithWill, needs=["will-watcher"]),
        "will-persistent": kind(mqtt.WithWill, persistent=True, needs=["will-watcher"]),
    },
    "tls": {
        "tls-clean": kind(mqtt.Subscriber, plain=False),
        "tls-slow-clean": kind(mqtt.Subscriber, plain=False, window=FULL),
        "tls-persistent": kind(mqtt.Subscriber, plain=False, persistent=True, qos=2),
        "tls-will-clean": kind(mqtt.WithWill, plain=False, needs=["will-watcher"]),
        "tls-will-persistent": kind(mqtt.WithWill, plain=False, persistent=True, needs=["will-watcher"]),
    },
}
CLIENTS = {name: make for clients in STATES.values() for name, make in clients.items()}


def actors_of(site, names):
    """Return these clients by name, with those that they need."""
    makers, actors, names = ALWAYS | SUPPORT | CLIENTS, {}, [*ALWAYS, *names]
    for name in names:
        if name not in actors:
            actors[name] = makers[name](site, name)
            names += actors[name].needs
    return actors
