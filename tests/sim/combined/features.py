"""What a seed can turn on, each with its chance.

A seed leaves most features out, because one can mask another: a second durable subscriber on a stalled disk withholds
the acknowledgements that would show a hole in the first.

Sessions expire, unsubscribe, start clean, move and lose their users. Slices and the coordinator crash, lanes and disks
stall, and disks fill while ordinary traffic must continue. With the feature `aim`, a connection point's disk or lanes
stall at a chosen kind of write, the clients carry on, and the connection point then crashes.

The feature `moves` moves random sessions in all directions, and `aim-moves` aims crashes and disk stalls at a random
step of each move. Passed sockets arrive late, come back, or are lost with the process that holds them. At the end, no
device may be forwarded, and no state of a move may remain.

The feature `workers` adds, removes and kills workers in a quarter of the seeds. With `replay`, a late subscriber reads
the fleet's past, and must get each accepted message once and in its connection's order.

With `fleet-role`, the fleet sends nested payloads, and with `users` its role restricts its topics.

With `resubscribe` and `retained`, MQTT subscribers repeat their SUBSCRIBE while retained messages are published.

The feature `skew` sets the exit points' clocks wrong by up to three hours, and steps them forward and back. If
`roaming` is the only workload and there are no users, the connection points' clocks are wrong too.

The feature `no-fast-paths` turns off every fast path in about one seed of seven, so that the general paths also get the
simplest messages. The feature `saturated` makes the connection points read their sockets in rounds and hold their
commits, and with `paced` the exit points then hold even lone readings. With `bursts`, saturation keeps beginning and
ending.

To add a fault, give it a chance here, and list its function under that name in `Faults` or in a workload's `faults`.
"""

import random

import click

FEATURES = {
    # Workloads. A seed without another has traffic.
    "traffic": 0.5, "conditions": 0.06, "sources": 0.06,
    # The traffic's clients and messages
    "sdk-publisher": 0.5, "devices": 0.5, "sdk-session": 0.4, "mqtt-session": 0.5, "clean-session": 0.15, "group": 0.12,
    "qos0": 0.4, "qos1": 0.5, "qos2": 0.5, "wills": 0.5, "retained": 0.4, "split": 0.15,
    "users": 0.4, "tokens": 0.5, "rates": 0.4, "flood": 0.03,
    # Ways to end or change a session
    "away": 0.4, "expiry": 0.3, "unsubscribe": 0.3, "clean-start": 0.3, "set-aside": 0.3, "handshakes": 0.2,
    "publisher-role": 0.4, "subscriber-role": 0.7, "disable": 0.2, "remove-user": 0.2, "late-reader": 0.5,
    # The cluster
    "wide": 0.25, "one-process": 0.1, "shared-port": 0.2, "output": 0.1, "references": 0.2, "slow-disks": 0.2,
    # Faults
    "aim": 0.6, "crash": 0.4, "coordinator": 0.2, "cut": 0.4, "scale": 0.25, "move": 0.25, "ageing": 0.03,
    "stalled-disk": 0.2, "full-disk": 0.25, "stalled-lane": 0.2, "lost-relays": 0.1,
    "failed-donor": 0.3, "slow-sensor": 0.4, "silent-sensor": 0.4,
    # A check that the product fails by design: a crash may undo a retained value that could not wait for the disk.
    "strict-retained": 0,
}  # fmt: skip
SEPARATE = {"moves": 0.3, "aim-moves": 0.5, "fleet": 0.2, "plain": 0.7, "failed-pass": 0.15, "repeats": 0.1}
SEPARATE |= {"workers": 0.25, "replay": 0.4, "no-fast-paths": 0.15, "roaming": 0.12, "skew": 0.7}
SEPARATE |= {"saturated": 0.3}
SEPARATE |= {"presence": 0.2, "suspended-worker": 0.6, "suspended-coordinator": 0.4, "slow-replacement": 0.3}
SEPARATE |= {"worker-group": 0.1, "sink": 0.06}
SEPARATE |= {"placement": 0.08}
SEPARATE |= {"paced": 0.7, "bursts": 0.5}
SEPARATE |= {"small-quota": 0.6}
SEPARATE |= {"fleet-role": 0.6}
SEPARATE |= {"resubscribe": 0.5}
"""These are drawn from a random stream of their own, so a run without them does not depend on them.

Add a feature at the end, where it changes no seed's other features.
"""
FEATURES |= SEPARATE


def draw(seed, rng, forced):
    """Return a seed's features. With `forced`, `a,b` replaces them, and `+a,-b` adds and removes some."""
    own = random.Random(f"moves {seed}")
    features = {name for name, chance in FEATURES.items() if (own if name in SEPARATE else rng).random() < chance}
    words = [word for word in forced.split(",") if word]
    if unknown := [word for word in words if word.lstrip("+-") not in FEATURES]:
        raise click.UsageError(f"unknown features: {unknown}")
    features = {word for word in words if word in FEATURES} or features
    features |= {word[1:] for word in words if word[0] == "+"}
    features -= {word[1:] for word in words if word[0] == "-"}
    if "-fleet" in words:
        features.discard("placement")
    elif "placement" in features:
        features.add("fleet")
    if not features & {"conditions", "sources", "fleet", "roaming", "presence"}:
        features.add("traffic")
    for needed in (("sdk-publisher", "devices"), ("sdk-session", "mqtt-session", "clean-session", "group")):
        fallback = rng.choice(needed[:2])
        if features.isdisjoint(needed):
            features.add(fallback)
    return features
