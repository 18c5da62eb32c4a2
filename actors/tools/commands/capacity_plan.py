"""`kittiwake autoscaler plan`: estimates the number of broker processes that a future load needs."""

import json
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from actors.tools.commands.options import json_option

if TYPE_CHECKING:
    from autoscaler.grid import Bounds
    from autoscaler.model.capacity import CapacityModel, Need
    from autoscaler.model.costs import Interest, Load
    from autoscaler.policy import ScalingPolicy

TARGET = 0.6
"""Default target utilisation of the busiest broker process, used if the scaling policy sets none."""
SUBSCRIPTIONS_EACH = 400_000
"""Subscriptions per matcher partition, used if no policy is given."""
DEVICES_EACH = 100_000
"""Devices per connection point, used if the policy sets no target. With more, the default session budget soon warns."""


class DeviceCosts(NamedTuple):
    """What a persistent MQTT device costs its workers, measured by `bench.sweep` with eight workers."""

    memory_bytes: int
    return_s: float
    """The CPU time of a reconnect to an arbitrary worker."""
    extra_message_s: float
    """The CPU time of a publication or notification beyond the model's default, which is for one unrestricted login."""


PLAIN = DeviceCosts(memory_bytes=13_000, return_s=3.2e-3, extra_message_s=2e-5)
TLS = DeviceCosts(memory_bytes=35_000, return_s=6e-3, extra_message_s=5e-5)
"""The times are for a 2 GHz Xeon, like the model's defaults: 2.65 times those measured on an AMD EPYC."""
WORKER_BYTES, FLEET_BYTES = 300_000_000, 600
"""The memory of each worker: a fixed part, and a part for each device of the whole fleet."""


@click.command(short_help="Size a cluster for a load.")
@click.option("--interest", type=click.Path(dir_okay=False), metavar="FILE", help="The summary of `analyse interest`.")
@click.option("--rate", type=click.FloatRange(min=0, min_open=True), help="Publications per second.")
@click.option("--subscriptions", type=click.IntRange(min=0), help="Total number of subscriptions.")
@click.option("--notifications", type=click.FloatRange(min=0), help="Notifications per publication.")
@click.option("--changes", type=click.FloatRange(min=0), default=0.0, help="Subscription changes per second.")
@click.option("--mqtt-share", type=click.FloatRange(0, 1), help="Fraction of the messages that use MQTT.")
@click.option("--devices", type=click.IntRange(min=0), default=0, help="Connected clients, each with a session.")
@click.option("--tls", is_flag=True, help="The MQTT devices use TLS.")
@click.option(
    "--policy",
    "policy_path",
    type=click.Path(dir_okay=False),
    metavar="FILE",
    help="Policy with targets, limits and prices.",
)
@click.option("--on", "recording", type=click.Path(), metavar="RECORDING", help="Fit the model to recorded signals.")
@json_option
def plan(
    interest: str | None,
    rate: float | None,
    subscriptions: int | None,
    notifications: float | None,
    changes: float,
    mqtt_share: float | None,
    devices: int,
    tls: bool,
    policy_path: str | None,
    recording: str | None,
    as_json: bool,
) -> None:
    """Estimate with the capacity model how many slices of each layer, or how many workers, a load needs, and why.

    The load comes from the --interest summary; --rate, --subscriptions and --notifications override its values. Without
    --on, the model uses costs measured on a reference machine, and the output notes this.

    An MQTT message costs far more than one in an SDK client's batch. --mqtt-share defaults to the share in the
    recording. Without either, the plan is for SDK clients, and its last line is for MQTT devices.

    With --devices, a connection point or worker holds at most 100,000, or the policy's target for connections. The plan
    then also has the workers' memory, and the time that they need if all devices reconnect at once.

    --tls raises the costs of an MQTT device and its messages, and makes --mqtt-share default to 1 without a recording.
    A recording already includes the cost of its messages' TLS.

    \b
    kittiwake autoscaler plan --rate 20000 --subscriptions 1000000 --notifications 5
    kittiwake autoscaler plan --interest interest.json --policy autoscaler.yaml --on signals/
    """
    from autoscaler.model.costs import Load
    from autoscaler.model.fitted import FittedCapacity
    from autoscaler.policy_file import load_interest, load_policy
    from autoscaler.workers import worker_signals

    summary = None if interest is None else load_interest(interest)
    base = summary.load if summary is not None else None  # supplies the values that no option gives
    if rate is None and base is None:
        raise click.UsageError("no load is given; use --interest or --rate")
    load = Load(
        rate if rate is not None else base.publications_per_s if base else 0.0,
        subscriptions if subscriptions is not None else base.subscriptions if base else 0.0,
        notifications if notifications is not None else base.notifications_per_publication if base else 0.0,
        changes,
    )
    if not load.publications_per_s:
        raise click.UsageError(f"{interest} reports no publications; use --rate")
    capacity, of_workers = FittedCapacity(summary), FittedCapacity(summary)
    costs = TLS if tls else PLAIN
    if recording is None:
        capacity.model = of_workers.model = _default_model(summary, costs)
        mqtt_share = 1.0 if tls and mqtt_share is None else mqtt_share
    else:
        from actors.broker.storage.recording import Recording

        for at_s, signals in Recording(recording):
            capacity.observe(at_s, signals)
            of_workers.observe(at_s, worker_signals(signals))
    policy = None if policy_path is None else load_policy(policy_path)
    load = load._replace(mqtt_share=capacity.mqtt_share if mqtt_share is None else mqtt_share)
    document = planned(capacity.model, of_workers.model, load, policy, devices, costs)
    if mqtt_share is None and recording is None:
        load = load._replace(mqtt_share=1.0)
        document["with_mqtt"] = planned(capacity.model, of_workers.model, load, policy, devices, costs)
    click.echo(json.dumps(document, indent=2) if as_json else "\n".join(lines(document)))


def _default_model(summary: Interest | None, costs: DeviceCosts) -> CapacityModel:
    from autoscaler.model.capacity import CapacityModel
    from autoscaler.model.costs import prior
    from cluster.messages import CONNECTION_POINT

    first = prior(summary)
    own = first[CONNECTION_POINT] | {"m": first[CONNECTION_POINT]["m"] + costs.extra_message_s}
    return CapacityModel(first | {CONNECTION_POINT: own}, from_interest=summary is not None)


def planned(
    model: CapacityModel,
    of_workers: CapacityModel,
    load: Load,
    policy: ScalingPolicy | None,
    devices: int = 0,
    costs: DeviceCosts = PLAIN,
) -> dict[str, Any]:
    """Return the plan as a JSON document. `model` is fitted to separate slices, and `of_workers` to whole workers."""
    from autoscaler.inputs.signals import LAYERS, WORKER
    from autoscaler.model.capacity import COUNT_MAX
    from autoscaler.policy import ConnectionCount, Utilization
    from autoscaler.stages.gates import cost_per_hour
    from cluster.config.sections import MAX_COPIES
    from cluster.messages import CONNECTION_POINT, MATCHER

    targets, maxima, minima, clients = {}, {}, {}, {}
    for layer in (*LAYERS, WORKER):
        layer_policy = None if policy is None else policy.layers.of(layer)
        triggers = () if layer_policy is None else layer_policy.triggers
        targets[layer] = next((one.target for one in triggers if isinstance(one, Utilization)), TARGET)
        counts = (one.target_per_replica for one in triggers if isinstance(one, ConnectionCount))
        clients[layer] = min(counts, default=DEVICES_EACH)
        maxima[layer] = COUNT_MAX if layer_policy is None else layer_policy.max_replicas
        minima[layer] = 1 if layer_policy is None else layer_policy.min_replicas
    grids = model.grids(_bounds(load, policy), load)  # a grid is a layout of matchers: partitions x copies
    needs = model.plan(load, targets, maxima, grids)  # a need's count is None if no allowed size suffices
    needs[CONNECTION_POINT] = _holding(
        needs[CONNECTION_POINT], devices, clients[CONNECTION_POINT], maxima[CONNECTION_POINT]
    )
    grid = needs[MATCHER].grid or grids[-1]
    sizes = {layer: max(needs[layer].count or maxima[layer], minima[layer]) for layer in LAYERS} | grid.sizes
    capacity, weakest = model.whole(sizes, load)
    best = model.best_matchers(sizes, load)
    # A fit to whole workers does not know what more subscriptions cost, and the layers' fits miss what sharing costs.
    # Use whichever predicts the higher utilisation.
    of_workers = max(model, of_workers, key=lambda one: one.worker_utilisation(1, load))
    maxima[WORKER] = min(maxima[WORKER], MAX_COPIES)
    workers = of_workers.worker_need(load, targets[WORKER], minima[WORKER], maxima[WORKER])
    workers = _holding(workers, devices, clients[WORKER], maxima[WORKER])
    workers_capacity = load.publications_per_s / of_workers.worker_utilisation(workers.count or maxima[WORKER], load)
    document: dict[str, Any] = {
        "load": load._asdict(),
        "layers": {
            layer: {
                "slices": None if needs[layer].count is None else sizes[layer],
                "reason": needs[layer].reason,
                "utilization": model.utilisation(layer, sizes, load),
                "target": targets[layer],
                "confidence": model.confidence(layer, sizes, load).words,
            }
            for layer in LAYERS
        },
        "capacity_per_s": capacity,
        "weakest": weakest,
        "matchers": {"useful_at_most": best.count, "reason": best.reason, "now": sizes[MATCHER]},
        "matcher_grid": {"partitions": grid.partitions, "copies": grid.copies},
        "workers": {"count": workers.count, "reason": workers.reason, "capacity_per_s": workers_capacity},
    }
    if devices and workers.count:
        document["devices"] = {
            "count": devices,
            "tls": costs is TLS,
            "memory_bytes": devices * costs.memory_bytes + workers.count * (WORKER_BYTES + devices * FLEET_BYTES),
            "return_s": devices * costs.return_s / workers.count,
        }
    if policy is not None:
        document["cost_per_hour"] = cost_per_hour(policy.cost, sizes)
        document["currency"] = policy.cost.currency
    return document


def _holding(need: Need, devices: int, each: float, most: int) -> Need:
    """Raise the number of processes that the messages need, if the devices need more."""
    count = math.ceil(devices / each)
    if need.count is None or count <= need.count:
        return need
    reason = f"{count:,} hold {devices:,} devices at {each:,.0f} each"
    if count > most:
        return replace(need, count=None, reason=f"{reason}, but only {most} are allowed")
    return replace(need, count=count, reason=f"{reason}; their messages need only {need.count}")


def _bounds(load: Load, policy: ScalingPolicy | None) -> Bounds:
    """Return the matcher layouts (partitions x copies) that the policy allows and that can hold the subscriptions."""
    from autoscaler.grid import Bounds
    from autoscaler.policy import MemoryUse

    matchers = None if policy is None else policy.layers.matcher
    if matchers is None:
        return Bounds().with_partitions(math.ceil(load.subscriptions / SUBSCRIPTIONS_EACH))
    triggers = [one for one in matchers.triggers if isinstance(one, MemoryUse) and one.metric == "subscriptions"]
    per_partition = min((one.target_per_replica for one in triggers), default=math.inf)
    return matchers.bounds.with_partitions(math.ceil(load.subscriptions / per_partition))


def lines(document: dict[str, Any]) -> list[str]:
    load = document["load"]
    output = [
        f"{load['publications_per_s']:,.0f} publications/s, {load['subscriptions']:,.0f} subscriptions, "
        f"{load['notifications_per_publication']:,.2f} notifications each"
    ]
    for layer, one in document["layers"].items():
        count = "none will do" if one["slices"] is None else f"{one['slices']:,}"
        output.append(f"  {layer.replace('_', ' ') + 's':18} {count:>4}   {one['reason']}")
    weakest = document["weakest"].replace("_", " ")
    output.append(
        f"Together they carry up to {document['capacity_per_s']:,.0f} publications/s; the {weakest}s saturate first."
    )
    grid = document["matcher_grid"]
    scale = f"matchers={grid['partitions']} matcher_copies={grid['copies']}"
    output.append(f"Matchers ({scale}): {document['matchers']['reason']}.")
    if "cost_per_hour" in document:
        output.append(f"That costs {document['cost_per_hour']:,.2f} {document['currency']} an hour.")
    output.append(f"Workers instead of separate slices: {document['workers']['reason']}.")
    if devices := document.get("devices"):
        transport = "TLS" if devices["tls"] else "plain TCP (see --tls)"
        output.append(
            f"With {devices['count']:,} persistent MQTT devices on {transport}, "
            f"these workers need {devices['memory_bytes'] / 1e9:,.1f} GB, "
            f"and {devices['return_s']:,.0f} s if all devices reconnect."
        )
    learned: dict[str, list[str]] = {}
    for layer, one in document["layers"].items():
        learned.setdefault(one["confidence"], []).append(layer.replace("_", " ") + "s")
    for text, layers in learned.items():
        output.append(f"Learned{'' if len(learned) == 1 else ' of ' + ', '.join(layers)}: {text}.")
    if "with_mqtt" in document:
        reason = document["with_mqtt"]["layers"]["connection_point"]["reason"]
        output.append(f"This is for SDK clients. Connection points for MQTT devices (--mqtt-share 1): {reason}.")
    return output
