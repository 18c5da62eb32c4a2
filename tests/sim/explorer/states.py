"""What the clients are doing when an operation begins. Each state has a client for each kind of session.

A client is connected to the connection point that the operations remove or relieve, unless it names another.
"""

from functools import partial as kind

from tests.sim.explorer import members, mqtt, sdk, services, widening, wills
from tests.sim.explorer.accounts import GUEST

FULL = 2
"""A receive window that the first messages fill."""
BURST_S = 0.7


def in_all_sessions(state, program, device):
    return {
        f"{state}-sdk": program,
        f"{state}-durable": kind(program, durable=True),
        f"{state}-clean": device,
        f"{state}-persistent": kind(device, persistent=True),
    }


def with_wills(state, device):
    return {
        f"{state}-clean": device,
        f"{state}-persistent": kind(device, persistent=True),
        f"tls-{state}-clean": kind(device, plain=False),
        f"tls-{state}-persistent": kind(device, plain=False, persistent=True),
    }


# A publication of the SDK has QoS 1, so these need a device's.
_exact = kind(mqtt.Subscriber, prefix="t/exact/", qos=2, window=3, replies=1, needs=["exact"])
_of_fleet = {"prefix": "fleet/all", "needs": ["broadcaster", "fleet-reader", "fleet-at-0", "fleet-at-1"]}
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
    "broadcaster": sdk.Broadcaster,
    "fleet-reader": kind(sdk.Reader, prefix="fleet/", durable=True),
    # The receivers of a move already have some or all of the messages that a session brings.
    "fleet-at-0": kind(sdk.Absent, slot=0, prefix="fleet/all", durable=True),
    "fleet-at-1": kind(mqtt.Subscriber, slot=1, prefix="fleet/all", persistent=True, window=FULL, replies=5),
    "fridge": widening.Fridge,
    "exact": kind(mqtt.Sensor, qos=2, persistent=True, slot=0),
    "will-watcher": wills.Watcher,
    "will-subscriber": kind(mqtt.Subscriber, slot=0, prefix="will/", persistent=True),
    "shared-neighbour": kind(mqtt.Subscriber, slot=1, share="shared", qos=2, persistent=True),
    "heir-of-clean": kind(members.Heir, slot=0, share="of-clean"),
    "heir-of-persistent": kind(members.Heir, slot=1, share="of-persistent"),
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
    "full": in_all_sessions("full", kind(sdk.Reader, pause_s=0), kind(mqtt.Subscriber, pause_s=0)),
    "filling": in_all_sessions("filling", kind(sdk.Reader, pause_s=BURST_S), kind(mqtt.Subscriber, pause_s=BURST_S)),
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
    "widening": in_all_sessions("widening", widening.Program, widening.Device)
    | {
        "widening-context": kind(widening.Program, context=True),
        "widening-durable-context": kind(widening.Program, context=True, durable=True),
    },
    "past": in_all_sessions(
        "past",
        kind(sdk.Reader, window=FULL, since="1h", partial=True),
        kind(mqtt.Subscriber, where="* since 1h partial", window=FULL, late=True),
    ),
    "qos0": {
        "qos0-clean": kind(mqtt.Subscriber, qos=0),
        "qos0-persistent": kind(mqtt.Subscriber, qos=0, persistent=True),
    },
    "qos2": {
        "qos2-clean": _exact,
        "qos2-persistent": kind(_exact, persistent=True),
        "tls-qos2-persistent": kind(_exact, persistent=True, plain=False),
        "qos2-clean-sensor": kind(mqtt.Sensor, qos=2, replies=0, needs=["idle-durable"]),
        "qos2-persistent-sensor": kind(mqtt.Sensor, qos=2, replies=0, persistent=True, needs=["idle-durable"]),
    },
    "publishing": {
        "moving-sdk": kind(sdk.Publisher, moves=True, needs=["idle-durable"]),
        "moving-durable": kind(sdk.Keeper, moves=True, durable=True),
        "registers": sdk.Registers,
    },
    "guest": in_all_sessions("guest", kind(sdk.Reader, login=GUEST), kind(mqtt.Subscriber, login=GUEST)),
    "changing": in_all_sessions("changing", kind(sdk.Changer, prefix="t/"), mqtt.Changer),
    "manual": {"manual-durable": sdk.Holder, "manual-group": kind(sdk.Holder, group="manual")},
    "offline": {
        "offline-durable": kind(sdk.Absent, durable=True),
        "offline-persistent": kind(mqtt.Absent, persistent=True),
        "offline-qos0": kind(mqtt.Absent, persistent=True, qos=0),
    },
    # These hold the same messages, and each has acknowledged another number of them.
    "sharing": {
        "sharing-offline": kind(sdk.Absent, durable=True, **_of_fleet),
        "sharing-behind": kind(sdk.Behind, durable=True, window=FULL, **_of_fleet),
        "sharing-persistent": kind(mqtt.Subscriber, persistent=True, window=FULL, replies=3, **_of_fleet),
    },
    "rule": in_all_sessions("rule", sdk.Counting, mqtt.Counting) | {"condition": services.Condition},
    "will": with_wills("will", wills.Returning),
    "mortal": with_wills("mortal", wills.Mortal),
    "dying": with_wills("dying", wills.Dying),
    "leaving": with_wills("leaving", wills.Leaving),
    "member": {
        "member-clean": kind(members.Dying, share="of-clean", needs=["heir-of-clean"]),
        "member-persistent": kind(members.Dying, share="of-persistent", persistent=True, needs=["heir-of-persistent"]),
        "tls-member-clean": kind(members.Dying, share="of-clean", plain=False, needs=["heir-of-clean"]),
    },
    "tls": {
        "tls-clean": kind(mqtt.Subscriber, plain=False),
        "tls-slow-clean": kind(mqtt.Subscriber, plain=False, window=FULL),
        "tls-persistent": kind(mqtt.Subscriber, plain=False, persistent=True, qos=2),
    },
}
CLIENTS = {name: make for clients in STATES.values() for name, make in clients.items()}


def actors_of(site, names):
    """Return these clients by name, with those that they need, and without those that the site's setup rules out."""
    impossible = [*STATES["past"]] * (not site.setup.has_output) + [*STATES["guest"]] * (not site.setup.has_users)
    makers, actors, names = ALWAYS | SUPPORT | CLIENTS, {}, [*ALWAYS, *names]
    for name in names:
        if name not in actors and name not in impossible:
            actors[name] = makers[name](site, name)
            names += actors[name].needs
    return actors
