"""Compares four ways to spread subscriptions and publications over matchers, by each matcher's CPU time.

`total_us` is the busiest matcher's time plus one access point's share of the routing time. It assumes as many access
points as matchers, which favours routing by value. Sockets, replies and the exit point's join are not included.
"""

import statistics
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from bench import workloads
from bench.papers import measuring, routing
from bench.papers.boxes import Box, bounding_box
from bench.papers.measuring import Batch
from cluster.index import Index
from cluster.language.encoding import encode_normal

DATA = {
    "even": ("geofence-even", ("lat", "lon")),
    "crowded": ("geofence", ("lat", "lon")),
    "hotspot": ("geofence", ("lat", "lon")),
    "silbops": ("silbops", ("n0", "n1")),
}
"""The test data sets by name, as (workload, attributes to route by).

`hotspot` is like `crowded`, but every fourth publication moves to the centre of the map after the routing has been
chosen.
"""

CLIENTS = 16
ROUTER = -1


class Layer:
    """The matchers of one routing scheme, each with its subscriptions and input batches."""

    def __init__(
        self, scheme: routing.Routing, matchers: int, filters: list[tuple[Box, bytes]], batches: list[Batch]
    ) -> None:
        held: list[list[int]] = [[] for _ in range(matchers)]
        for subscription, (box, _) in enumerate(filters):
            for matcher in scheme.holders(subscription, box):
                held[matcher].append(subscription)
        self.subscriptions_max = max(map(len, held))
        self.indexes: list[Index] = []
        for matcher, subscriptions in enumerate(held):
            if matcher and subscriptions == held[0]:  # equal matchers share one index, to save memory
                self.indexes.append(self.indexes[0])
                continue
            self.indexes.append(Index())
            for subscription in subscriptions:
                self.indexes[-1].add_encoded(subscription, filters[subscription][1], subscription % CLIENTS)
        self._scheme, self._batches = scheme, batches
        self.inputs: list[list[Batch]] = [[] for _ in range(matchers)]
        for matcher, batch in self.route():
            self.inputs[matcher].append(batch)
        found = []
        for index, received in zip(self.indexes, self.inputs, strict=True):
            measuring.warm_up(index, received)
            found += measuring.index_matches(index, received)
        self.matches = measuring.in_order(found)

    def route(self) -> list[tuple[int, Batch]]:
        return [part for number, batch in enumerate(self._batches) for part in self._scheme.route(number, batch)]


def compare(
    data: str, *, matchers: int, subscriptions: int, publications: int, batch: int, repeats: int, seed: int
) -> list[dict[str, Any]]:
    """Return the measurements of each routing. Times are per publication that enters the cluster."""
    name, attributes = DATA[data]
    source = workloads.source(name, subscriptions, publications, seed)
    filters = [(bounding_box(one), encode_normal(workloads.form(one))) for one in source.conditions]
    published = source.publications()
    schemes: dict[str, routing.Routing] = {
        "copies": routing.Copies(matchers),
        "hash": routing.Hash(matchers),
        "range": routing.by_range(attributes[0], published, matchers),
        "quadrant": routing.by_quadrant(attributes, published, matchers),
    }
    if data == "hotspot":
        centre = {name: statistics.median(routing.values_of(name, published)) for name in attributes}
        for publication in published[::4]:
            publication.update(centre)
    batches = measuring.batches_of(published, batch)
    layers = {name: Layer(scheme, matchers, filters, batches) for name, scheme in schemes.items()}

    jobs: dict[tuple[str, int], Callable[[], object]] = {}
    for name, layer in layers.items():
        jobs[name, ROUTER] = layer.route
        for matcher, (index, received) in enumerate(zip(layer.indexes, layer.inputs, strict=True)):
            jobs[name, matcher] = partial(measuring.match_all, index, received)
    times = measuring.cpu_us(jobs, repeats, publications)

    rows: list[dict[str, Any]] = []
    for name, layer in layers.items():
        busiest = max((times[name, matcher] for matcher in range(matchers)), key=statistics.median)
        routing_us = statistics.median(times[name, ROUTER])
        total_us = statistics.median(busiest) + routing_us / matchers
        if name == "copies":
            copies_us = total_us
        received_max = max(sum(len(one.numbers) for one in received) for received in layer.inputs)
        rows.append(
            {
                "routing": name,
                "matches": round(len(layer.matches) / publications, 1),
                "subscriptions_share": round(layer.subscriptions_max / subscriptions, 3),
                "publications_share": round(received_max / publications, 3),
                **measuring.summary("busiest_us", busiest),
                "routing_us": round(routing_us, 3),
                "total_us": round(total_us, 3),
                "gain": round(copies_us / total_us, 2),
                "equal": np.array_equal(layer.matches, layers["copies"].matches),
            }
        )
    return rows
