"""What a publication costs in each layer, as a sum of few terms, and what the terms' coefficients are at first.

A slice's useful time a second, at L publications and C subscription changes a second, S subscriptions, rho
notifications for each publication, n connection points, p access points, N partitions of K copies, and k exit points:

    connection point    (L * (f + g*rho) + C * u) / n
    access point        (L * (f + d*N) + C * u) / p
    matcher             L * (a + r*sqrt(S/N) + b*S/N) / K + C * u / N
    exit point          L * (a + (f + c*N + g*rho) / k)

    f    accept, stamp or release a publication       d    send it to one partition
    g    list or deliver one notification             c    join one partition's result
    a    receive and decode a publication             u    apply one subscription change
    r    search the index                             b    one subscription that is scanned or matches

Each slice also spends w * wakes(L + C); the copies of a partition share the wake-ups for publications.

A matcher's time is not linear in its subscriptions: with an eighth of them it still takes 0.3 to 0.5 of the time, which
the three terms fit to within a few percent. So partitions add little capacity, and cost the access points and exit
points more, while copies divide all of the matching. The exit point's `a`, which more of them do not share, is expected
to be next to nothing, and is there so that measurements may show otherwise.

wakes(L) is how often publications wake the process up; the more come, the more of them share one wake-up:
L * WAKES / (L + WAKES). On a machine with two cores a matcher took 320 us a publication at 1,000 a second and 2.6 us at
62,000 a second; with the first figure as `a` the limit would seem to be 3,000 a second. Wake-ups count as useful time
in measurements, but not when a layer is sized, as they become fewer when there is more to do.

The first coefficients are from the processor time by layer that `bench.sweep` measures, on a Xeon of 2.0 GHz; `u` is
from the useful time while the clients of `bench.autoscale` subscribe.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from autoscaler.grid import partitions_of
from autoscaler.inputs.signals import LAYERS
from cluster.errors import ConfigError
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER

WAKES: Final = 1000.0
"""Publications a second from which on half of them find the process awake."""

Sizes = Mapping[str, int]
"""Slices of each layer, for all of LAYERS; and `grid.PARTITIONS`, if matchers have copies."""

Coefficients = dict[str, dict[str, float]]
"""Layer -> name of the coefficient -> seconds for one unit of its term."""

NAMES: Final[dict[str, tuple[str, ...]]] = {
    CONNECTION_POINT: ("f", "g", "u", "w"),
    ACCESS_POINT: ("f", "d", "u", "w"),
    MATCHER: ("a", "r", "b", "u", "w"),
    EXIT_POINT: ("a", "f", "c", "g", "w"),
}

PRIOR: Final[Coefficients] = {
    CONNECTION_POINT: {"f": 1e-6, "g": 2.4e-7, "u": 1.3e-4, "w": 2e-4},
    ACCESS_POINT: {"f": 1e-7, "d": 2e-8, "u": 1e-5, "w": 2e-4},
    MATCHER: {"a": 1e-6, "r": 2e-8, "b": 2e-11, "u": 3e-5, "w": 2e-4},
    EXIT_POINT: {"a": 1e-8, "f": 3e-7, "c": 1.7e-7, "g": 7e-8, "w": 2e-4},
}

SPREAD: Final = 30.0
WAKE_SPREAD: Final = 2.0
"""How far off the prior may be, as standard deviation / value. A subscription may cost a hundred times more than here
(string patterns, another engine); a wake-up is the operating system's and costs about the same anywhere. So what rows
leave open between the two goes to the wake-ups while there are few of anything else, and else to the work."""

FLOOR: Final = 0.3
"""No work costs less than this share of its prior. At low rates wake-ups are all that is seen, and work that is lost in
their noise would be taken for none: a live cluster at 140 publications/s was found good for 128 million."""

HIT_SECONDS: Final = 4e-8
"""A matcher's time for one match: opensense has 930 a publication, and takes 40 us."""

BYTE_SECONDS: Final = 2e-9
"""A matcher's time to decode one byte; an assumption, 1 us for 500 bytes."""


class Load(NamedTuple):
    """What the cluster has to do. Rates are per second, of the whole cluster.

    notifications_per_publication: notifications handed to clients, for each publication.
    changes_per_s: subscriptions opened, updated or closed.
    """

    publications_per_s: float
    subscriptions: float
    notifications_per_publication: float = 0.0
    changes_per_s: float = 0.0

    def at(self, publications_per_s: float) -> Load:
        """Return the part of this load that passes when only so many publications do: changes wait with them."""
        share = publications_per_s / self.publications_per_s if self.publications_per_s else 1.0
        return self._replace(publications_per_s=publications_per_s, changes_per_s=share * self.changes_per_s)


def terms(layer: str, sizes: Sizes, load: Load) -> tuple[float, ...]:
    """Return a layer's terms in the order of NAMES, without `w`.

    Their products with the coefficients add up to a slice's seconds for each publication of the cluster, including the
    subscription changes that come with it.
    """
    count, partitions, rho = sizes[layer], partitions_of(sizes), load.notifications_per_publication
    changes = load.changes_per_s / load.publications_per_s if load.publications_per_s else 0.0
    if layer == CONNECTION_POINT:
        return 1 / count, rho / count, changes / count
    if layer == ACCESS_POINT:
        return 1 / count, partitions / count, changes / count
    if layer == MATCHER:
        held, copies = load.subscriptions / partitions, count / partitions
        return 1 / copies, math.sqrt(held) / copies, held / copies, changes / partitions
    assert layer == EXIT_POINT, layer
    return 1.0, 1 / count, partitions / count, rho / count


def wakes(layer: str, sizes: Sizes, load: Load) -> float:
    """Return the wake-ups a second that a load causes in a slice that has the time."""
    events = load.publications_per_s + load.changes_per_s
    copies = sizes[MATCHER] / partitions_of(sizes) if layer == MATCHER else 1.0
    return (load.publications_per_s / copies + load.changes_per_s) * WAKES / (events + WAKES)


class Interest(msgspec.Struct, frozen=True, kw_only=True):
    """The summary that the analytics job `interest` writes; keys that are not here are its own business."""

    publications_per_second: float
    matches_per_publication: float
    subscriptions: float
    bytes_per_publication: float

    @property
    def load(self) -> Load:
        """The load that it speaks of, if each match went to a client of its own (fewer clients are less work)."""
        return Load(self.publications_per_second, self.subscriptions, self.matches_per_publication)

    def check(self) -> None:
        """Raise ConfigError, which names the field, for what is no amount."""
        for field in self.__struct_fields__:
            value = getattr(self, field)
            if not 0 <= value < float("inf"):
                raise ConfigError(f"interest summary: {field} is {value}, allowed is a number from 0 on")


def read_interest(document: Mapping[str, Any] | bytes) -> Interest:
    """Return the summary that a document (or its JSON text) holds. Raises: ConfigError, which names the field."""
    try:
        summary = (
            msgspec.json.decode(document, type=Interest)
            if isinstance(document, bytes)
            else msgspec.convert(document, Interest)
        )
    except msgspec.MsgspecError as error:
        raise ConfigError(f"interest summary: {error}") from error
    summary.check()
    return summary


def prior(interest: Interest | None = None) -> Coefficients:
    """Return the coefficients that are expected before anything is measured.

    With a summary of interest a matcher's share of a subscription is what its matches cost spread over all of them, and
    its fixed part grows with the publications' size.
    """
    found = {layer: dict(values) for layer, values in PRIOR.items()}
    if interest is not None:
        found[MATCHER]["b"] += HIT_SECONDS * interest.matches_per_publication / max(interest.subscriptions, 1.0)
        found[MATCHER]["a"] += BYTE_SECONDS * interest.bytes_per_publication
    return found


assert tuple(NAMES) == LAYERS == tuple(PRIOR), "each layer has its coefficients"
