"""Derives a run's parameters from its seed: cluster size, limits, publications, filters and fault rates."""

import math
import random
from dataclasses import dataclass
from typing import Any

import msgpack

from cluster.config import ClientLimits, Config, Flow, Layers, Timing, Transitions
from cluster.coordinator.target import PLURALS

WORDS = ("Pza. de Espana", "Pza. del Carmen", "Retiro", "Farolillo")

FILTERS = (
    "exists id",
    "a > 3",
    "a <= 3",
    "a > 1 and b < 7",
    "a == 3 or b == 4 or b > 7",
    "not (a > 4)",
    "(a > 4) is not true",
    "station starts_with 'Pza'",
    "station == 'Retiro' and b >= 2",
    "a between 2 and 6 and station != 'Retiro'",
    "missing b or a in (1, 2, 3)",
)

LOSSY_POLICIES = ("drop_oldest", "drop_newest", "latest_per_key(a)", "latest_per_key(station)")

BROKEN_POLICIES = ("odd", "latest_per_key", "latest_per_key()", "latest_per_key(in)", "drop_oldest(a)")

BROKEN_FILTERS = ("a >", "a > 3 and", "b between 5 and 2", "(a == 1", "{", "no such (", "")


@dataclass(frozen=True)
class Plan:
    """The parameters of one run. Rates are relative weights, and 0 disables the event.

    actions: Number of client actions and faults before healing starts.
    trouble: Overall fault rate, which multiplies `crashes` (of the coordinator) and `deaths` (of other roles).
    scaling: Rate of scaling requests, for the layers in `scaled`.
    midst: Crash roles only during view changes.
    victims, immortal: The layer that crashes most often, and a layer that never crashes.
    output: Exit points write matched output and may crash midway; `output_all` includes unmatched publications.
    validity, keys: Rate of publications with a validity period, and the share of those with a replacing key.
    listeners: Number of clients that subscribe to rules (`listeners.py`), of which `durable_listeners` are durable.
    homes_die: Crash the listeners' connection points, or pause their disks, soon after a rule consumes input.
    programs: Number of SDK clients, which move on request; half of them have durable sessions.
    walking: The SDK clients use filters with `$names` and change their context (`walkers.py`).
    conditions: Define conditions and subscribe to their results (`conditions.py`).
    users: Rate of changes to receive permissions; 0 runs without users.
    copies: Run up to three copies of the matchers, and scale their number too.
    placement: The setting `processes.placement`, or "" if slices never share a process (`processes.py`).
    workers: Most scaling requests set the number of workers.
    """

    config: Config
    clients: int
    actions: int
    act_weight: float
    trouble: float
    scaling: float
    scaled: tuple[str, ...]
    crashes: float
    deaths: float
    midst: bool
    validity: float
    immortal: str
    receive_windows: tuple[int, ...]
    output: bool = False
    output_all: bool = False
    programs: int = 0
    walking: bool = False
    conditions: bool = False
    keys: float = 0.0
    users: float = 0.0
    listeners: int = 0
    durable_listeners: int = 0
    homes_die: bool = False
    copies: bool = False
    victims: str = ""
    placement: str = ""
    workers: bool = False


def draw_plan(rng: random.Random) -> Plan:
    """Return a random plan, with limits small enough for a short run to reach them."""
    few = rng.random() < 0.7
    window_bytes = rng.choice((400, 2_000, 1 << 20))
    config = Config(
        layers=Layers(
            connection_points=rng.randint(1, 3),
            access_points=rng.randint(1, 3),
            matchers=rng.randint(1, 3),
            exit_points=rng.randint(1, 3),
        ),
        client_limits=ClientLimits(frame_bytes=4096, subscriptions=rng.choice((3, 1000))),
        flow=Flow(
            publish_window=rng.choice((4, 16, 64)),
            publish_window_bytes=window_bytes,
            publish_pool_bytes=rng.choice((1_000, 1 << 20)),
            publish_floor_bytes=min(200, window_bytes),
            flight_bytes=rng.choice((150, 1_000, 1 << 20)),
            queue_messages=rng.choice((2, 8, 64)),
            queue_bytes=rng.choice((300, 2_000, 1 << 20)),
            stall_ms=rng.choice((1_000, 30_000)),
            batch_publications=rng.choice((3, 1024)),
        ),
        timing=Timing(client_heartbeat_ms=rng.choice((1_000, 10_000)), role_lost_ms=rng.choice((600, 1_500, 10_000))),
        transitions=Transitions(
            wave_bytes=rng.choice((20, 60, 1 << 20)) * rng.choice((1, 2)),
            start_timeout_ms=rng.choice((300, 5_000)),
            prepare_timeout_ms=rng.choice((300, 3_000, 30_000)),
            move_clients_ms=rng.choice((200, 2_000)),
        ),
    )
    return Plan(
        config,
        clients=rng.randint(2, 4) if few else rng.randint(4, 7),
        actions=rng.randint(40, 140),
        act_weight=rng.choice((0.05, 0.3, 2.0)),
        trouble=rng.choice((0.0, 0.3, 1.0)),
        scaling=rng.choice((0.0, 0.3, 1.0, 1.0)),
        scaled=tuple(PLURALS),
        crashes=1.0,
        deaths=rng.choice((0.0, 0.5, 2.0)),
        midst=False,
        validity=0.0,
        immortal="",
        receive_windows=rng.choice(((1,), (4, 16), (1024,), (1, 4, 1024))),
    )


MOVES = {"programs": 4, "scaling": 1.0, "actions": 200, "act_weight": 0.3, "clients": 2}
"""Settings for runs long enough that SDK clients restart and several connection points are removed in turn."""

WALKS = {"programs": 2, "walking": True, "actions": 150, "act_weight": 0.1, "clients": 2, "validity": 1.0}

VALID_MOVES = {"validity": 1.0, "scaling": 1.0, "scaled": ("connection_points",), "crashes": 0.0, "deaths": 0.0}

FAILOVER = {"copies": True, "victims": "matcher", "trouble": 1.0, "act_weight": 0.05}

FOLDS = {"listeners": 2, "durable_listeners": 1}
FOLDS_HOMES = {"listeners": 1, "durable_listeners": 1, "homes_die": True, "actions": 100, "act_weight": 0.1}
FOLDS_MOVES = FOLDS | {
    "scaling": 1.0,
    "scaled": ("connection_points",),
    "actions": 200,
    "act_weight": 0.1,
    "clients": 2,
}

SCENARIOS: dict[str, dict[str, Any]] = {
    "mixed": {},
    "undying": {"deaths": 0.0, "validity": 0.0},
    "still": {"scaling": 0.0},
    "matchers": {"scaling": 1.0, "scaled": ("matchers",), "crashes": 0.0, "deaths": 0.0},
    "exit_points": {"scaling": 1.0, "scaled": ("exit_points",), "crashes": 0.0, "deaths": 0.0},
    "access_points": {"scaling": 1.0, "scaled": ("access_points",), "crashes": 0.0, "deaths": 0.0},
    "connection_points": {"scaling": 1.0, "scaled": ("connection_points",), "crashes": 0.0, "deaths": 0.0},
    "member_crash": {"scaling": 1.0, "crashes": 0.0, "deaths": 4.0, "midst": True, "trouble": 1.0},
    "crash": {"scaling": 0.0, "crashes": 0.0, "deaths": 6.0, "trouble": 1.0},
    "crash_all": {"scaling": 0.3, "crashes": 2.0, "deaths": 4.0, "trouble": 1.0},
    "valid": {"validity": 1.0, "immortal": "connection_point"},
    "valid_crash": {"validity": 1.0, "deaths": 4.0, "trouble": 1.0, "scaling": 0.3},
    "valid_moves": VALID_MOVES,
    "keys": {"validity": 1.0, "keys": 0.7},
    "keys_crash": {"validity": 1.0, "keys": 0.7, "deaths": 4.0, "trouble": 1.0, "scaling": 0.3},
    "keys_moves": VALID_MOVES | {"keys": 0.7},
    "keys_moves_long": VALID_MOVES | {"keys": 1.0, "actions": 200, "act_weight": 0.1, "trouble": 1.0},
    "moves": MOVES | {"scaled": ("connection_points",), "crashes": 0.0, "deaths": 0.0},
    "moves_crash": MOVES | {"deaths": 3.0, "trouble": 1.0},
    "folds": FOLDS | {"crashes": 0.0, "deaths": 0.0},
    "folds_crash": FOLDS | {"deaths": 4.0, "trouble": 1.0, "act_weight": 0.1},
    "folds_homes": FOLDS_HOMES | {"scaling": 0.0, "deaths": 0.0, "trouble": 0.0},
    "folds_member_crash": FOLDS | {"scaling": 1.0, "deaths": 4.0, "midst": True, "trouble": 1.0, "validity": 0.5},
    "folds_moves": FOLDS_MOVES | {"crashes": 0.0, "deaths": 0.0},
    "folds_moves_crash": FOLDS_MOVES | {"deaths": 2.0, "trouble": 1.0, "validity": 0.5},
    "context": WALKS | {"scaling": 0.0, "crashes": 0.0, "deaths": 0.0},
    "context_scaling": WALKS | {"scaling": 1.0, "deaths": 0.0},
    "context_moves": WALKS | VALID_MOVES,
    "context_crash": WALKS | {"deaths": 3.0, "trouble": 1.0},
    "context_users": WALKS | {"users": 1.0},
    "conditions": {"conditions": True, "crashes": 0.0, "deaths": 0.0, "actions": 60},
    "conditions_moves": VALID_MOVES | {"conditions": True, "validity": 0.3, "act_weight": 0.05, "actions": 60},
    "conditions_crash": {"conditions": True, "deaths": 4.0, "trouble": 1.0, "act_weight": 0.05, "actions": 60},
    "output": {"output": True, "deaths": 4.0, "trouble": 1.0},
    "output_all": {"output": True, "output_all": True, "deaths": 4.0, "trouble": 1.0},
    "output_still": {"output": True, "scaling": 0.0},
    "coordinator": {"scaling": 1.0, "trouble": 1.0, "crashes": 4.0, "deaths": 0.0},
    "users": {"users": 1.0, "validity": 0.3, "deaths": 0.0, "crashes": 0.0, "trouble": 1.0, "actions": 150},
    "users_crash": {"users": 1.0, "validity": 0.3, "deaths": 4.0, "trouble": 1.0, "scaling": 0.3},
    "users_moves": MOVES | {"users": 1.0, "deaths": 0.0},
    "users_moves_crash": MOVES | {"users": 1.0, "deaths": 3.0, "trouble": 1.0},
    "failover": FAILOVER | {"scaling": 0.3, "crashes": 3.0, "deaths": 5.0},
    "failover_midway": FAILOVER | {"scaling": 1.0, "scaled": ("matchers",), "deaths": 3.0, "midst": True},
}
"""What a run is about; everything else is drawn as for `mixed`.

mixed           all that a seed may draw: other sizes, replacements, deaths, slow links
undying, still  nobody dies; the cluster keeps its sizes
matchers, exit_points, access_points, connection_points
                only this layer changes, and nobody dies
coordinator     the coordinator dies at any point of a view change, and goes on from its disk
crash           any other role dies, in a cluster that keeps its sizes
member_crash    other roles die during view changes
crash_all       all roles die, the coordinator included
valid...        publications stay valid for a while, and subscriptions ask for them
keys...         most of these replace each other, whoever publishes them
moves...        programs that use the SDK, half of them with durable sessions, while connection points leave
users...        what clients may receive changes while publications flow; also while they move, or roles die
folds...        clients have subscriptions with rules, whose state depends on every matching publication
context...      programs change the values of the `$names` in their filters while publications flow
conditions...   defined conditions, a chain and a shared rule publish their results
output...       exit points write the matched output; output_all: of all publications
failover        matchers with copies die, and so does the coordinator; failover_midway: while copies are being filled
...+copies      any of the others, with copies of the matchers
"""
SCENARIOS |= {f"{name}+copies": one | {"copies": True} for name, one in SCENARIOS.items() if "copies" not in one}

SHARING = {"placement": "auto", "scaling": 0.1, "act_weight": 0.04, "actions": 80, "output": True, "clients": 2}
SHARING_CRASH = SHARING | {"trouble": 0.15, "crashes": 1.0, "deaths": 1.0}
SCENARIOS |= {
    "processes": SHARING | {"programs": 2, "crashes": 0.0, "deaths": 0.0},
    "processes_crash": SHARING_CRASH | {"output_all": True},
    "processes_durable": SHARING_CRASH | {"programs": 2},
    "processes_folds": SHARING_CRASH | FOLDS | {"validity": 0.5},
    "processes_fixed": SHARING_CRASH | {"placement": "shared", "scaling": 1.0, "copies": True, "act_weight": 0.1},
}
"""The slices start in one process, which is split and merged again and again, and exit points write the output.

processes       nobody dies; there are SDK programs with durable sessions
..._crash       processes die with all their slices, and so does the coordinator
..._durable     the same with durable sessions; ..._rule_runner: with rules and retained publications
..._fixed       all slices stay in one process while the layers are scaled
"""

WORKERS = {"placement": "auto", "workers": True, "scaling": 1.0, "act_weight": 0.04, "actions": 60, "clients": 3}
SCENARIOS |= {
    "workers": WORKERS | {"output": True},
    "workers_durable": WORKERS | {"programs": 2, "trouble": 0.15, "deaths": 1.0, "validity": 0.3},
    "workers_separate": WORKERS | {"placement": "separate", "copies": True, "trouble": 0.3},
}
"""Workers are added, removed, replaced and killed, between changes of single layers."""

SCENARIOS["crash_inner"] = SCENARIOS["crash"] | {
    "immortal": "connection_point",
    "deaths": 3.0,
    "actions": 200,
    "act_weight": 0.1,
}
"""Only the inner layers die, so sessions outlive several recoveries, and change their subscriptions between them."""


def draw_attributes(rng: random.Random, number: int) -> dict[str, Any]:
    """Return the attributes of a random well-formed publication. `id` is unique within the run."""
    attributes: dict[str, Any] = {"id": number, "a": rng.randint(0, 8)}
    if rng.random() < 0.8:
        attributes["b"] = rng.choice((rng.randint(0, 9), rng.random() * 9))
    if rng.random() < 0.8:
        attributes["station"] = rng.choice(WORDS)
    return attributes


def draw_broken(rng: random.Random, number: int) -> bytes:
    """Return the bytes of a publication that the cluster has to reject."""
    return rng.choice(
        (
            msgpack.packb({"id": number, "a": math.nan}),
            msgpack.packb({"id": number, "a": [1, 2]}),
            msgpack.packb({"id": number})[:-1],
            msgpack.packb([number]),
            b"\xc1",
            b"",
        )
    )
