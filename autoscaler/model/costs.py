"""The formula for each layer's processing time under a load, and the default values of its coefficients.

With L publications and C subscription changes per second, S subscriptions, rho notifications per publication, n
connection points, p access points, N partitions of K copies, and k exit points, a slice's busy fraction is:

    connection point    (L * (f + g*rho) + C * u) / n
    access point        (L * (f + d*N) + C * u) / p
    matcher             L * (a + r*sqrt(S/N) + b*S/N) / K + C * u / N
    exit point          L * (a + (f + c*N + g*rho) / k)

    f    accept, stamp or release a publication       d    send it to one partition
    g    list or deliver one notification             c    join one partition's result
    a    receive and decode a publication             u    apply one subscription change
    r    search the index                             b    scan or match one subscription

These are the costs of SDK clients, which send and receive batches. MQTT clients send and receive single messages. Each
of those costs every layer a further m, which its slices (for matchers, the copies) divide.

Matching time is sublinear in the subscriptions: an eighth of them still takes 0.3 to 0.5 of the time, which the three
terms fit within a few percent. So partitions add little capacity, while copies divide all of the matching. The exit
point's `a` should be near zero; the term exists so that measurements can show otherwise.

Each slice also spends w * wakes(L + C) on waking up from idle, where wakes(L) = L * WAKES / (L + WAKES). The copies of
a partition share the wake-ups for publications. At higher rates more publications share a wake-up: on two cores a
matcher took 320 us per publication at 1,000 per second, but 2.6 us at 62,000 per second. Wake-ups therefore count when
fitting measurements, but not when sizing a layer. A connection point's wake-ups are also weighted by the fraction of
time for which it sleeps, so that the time of a saturated one is all work.

The defaults come from `bench.sweep` on a 2.0 GHz Xeon, except `u`, which comes from `bench.autoscale`. `m` is from
`--workload mqtt-persistent --output --sizes 1-1-1-1`, so it includes persistent sessions, a condition and the output.
"""

import math
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

from autoscaler.grid import partitions_of
from autoscaler.inputs.signals import LAYERS
from cluster.config import settings_from
from cluster.errors import ConfigError
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER

WAKES: Final = 1000.0
"""The publication rate per second at which half of the publications find a process idle and cost it a wake-up."""

Sizes = Mapping[str, int]
"""The process count of every layer, plus the partition count under `grid.PARTITIONS` if matchers have copies."""

type Coefficients = dict[str, dict[str, float]]
"""The fitted costs, by layer and coefficient name, in seconds per unit of work (such as one publication)."""

NAMES: Final[dict[str, tuple[str, ...]]] = {
    CONNECTION_POINT: ("f", "g", "u", "m", "w"),
    ACCESS_POINT: ("f", "d", "u", "m", "w"),
    MATCHER: ("a", "r", "b", "u", "m", "w"),
    EXIT_POINT: ("a", "f", "c", "g", "m", "w"),
}

PRIOR: Final[Coefficients] = {
    CONNECTION_POINT: {"f": 1e-6, "g": 2.4e-7, "u": 1.3e-4, "m": 9.5e-5, "w": 2e-4},
    ACCESS_POINT: {"f": 1e-7, "d": 2e-8, "u": 1e-5, "m": 2e-6, "w": 2e-4},
    MATCHER: {"a": 1e-6, "r": 2e-8, "b": 2e-11, "u": 3e-5, "m": 4e-6, "w": 2e-4},
    EXIT_POINT: {"a": 1e-8, "f": 3e-7, "c": 1.7e-7, "g": 7e-8, "m": 2e-5, "w": 2e-4},
}

SPREAD: Final = 30.0
SPREADS: Final = {"w": 2.0, "m": 3.0}
"""The uncertainty of the default cost estimates: SPREAD, except for the coefficients in SPREADS.

Each is a standard deviation, as a multiple of the default. A subscription may cost a hundred times the default (string
patterns), but a wake-up or an MQTT message costs about the same everywhere.
"""

FLOOR: Final = 0.3
"""Lower bound of a fitted processing cost, as a fraction of its default.

At low rates wake-up noise hides the work, and an unbounded fit would predict almost infinite capacity.
"""

HIT_SECONDS: Final = 4e-8
"""Matcher time per match. The opensense workload has 930 matches per publication and takes 40 us."""

BYTE_SECONDS: Final = 2e-9
"""Matcher time to decode one byte. Assumed, not measured: 1 us per 500 bytes."""


class Load(NamedTuple):
    publications_per_s: float
    subscriptions: float
    notifications_per_publication: float = 0.0
    changes_per_s: float = 0.0
    """Subscriptions opened, updated or closed per second."""
    mqtt_share: float = 0.0
    """The fraction of the publications and notifications that are MQTT messages."""

    def at(self, publications_per_s: float) -> Load:
        """Return this load at another publication rate, scaling the subscription changes in proportion."""
        share = publications_per_s / self.publications_per_s if self.publications_per_s else 1.0
        return self._replace(publications_per_s=publications_per_s, changes_per_s=share * self.changes_per_s)


def terms(layer: str, sizes: Sizes, load: Load) -> tuple[float, ...]:
    """Return the terms of the layer's linear cost formula, one for each cost coefficient.

    Each term is the amount of one kind of work that a process does per publication entering the cluster. Their dot
    product with the cost coefficients (NAMES, without the wake-up cost `w`) is its busy time per publication.
    """
    count, partitions, rho = sizes[layer], partitions_of(sizes), load.notifications_per_publication
    changes = load.changes_per_s / load.publications_per_s if load.publications_per_s else 0.0
    mqtt = load.mqtt_share * (1 + rho)
    if layer == CONNECTION_POINT:
        return 1 / count, rho / count, changes / count, mqtt / count
    if layer == ACCESS_POINT:
        return 1 / count, partitions / count, changes / count, mqtt / count
    if layer == MATCHER:
        held, copies = load.subscriptions / partitions, count / partitions
        return 1 / copies, math.sqrt(held) / copies, held / copies, changes / partitions, mqtt / copies
    assert layer == EXIT_POINT, layer
    return 1.0, 1 / count, partitions / count, rho / count, mqtt / count


def wakes(layer: str, sizes: Sizes, load: Load, busy: float = 0.0) -> float:
    """Estimate how many times per second a broker process with the utilisation `busy` wakes from idle."""
    asleep = 1 - busy if layer == CONNECTION_POINT else 1.0  # a saturated one has no wake-ups
    events = load.publications_per_s + load.changes_per_s
    copies = sizes[MATCHER] / partitions_of(sizes) if layer == MATCHER else 1.0
    return (load.publications_per_s / copies + load.changes_per_s) * WAKES / (events + WAKES) * asleep


class Interest(msgspec.Struct, frozen=True, kw_only=True):
    """The workload summary written by `kittiwake analyse interest`. Other keys in that file are ignored."""

    publications_per_second: float
    matches_per_publication: float
    subscriptions: float
    bytes_per_publication: float

    @property
    def load(self) -> Load:
        """The workload as the model's input, assuming the worst case of one notification per match."""
        return Load(self.publications_per_second, self.subscriptions, self.matches_per_publication)

    def check(self) -> None:
        """Raise ConfigError if a field is negative or not finite."""
        for field in self.__struct_fields__:
            value = getattr(self, field)
            if not 0 <= value < float("inf"):
                raise ConfigError(f"interest summary: {field} is {value}, expected a non-negative number")


def read_interest(document: Mapping[str, Any] | bytes) -> Interest:
    """Parse a workload summary from a mapping or JSON bytes. Raises ConfigError if a field is invalid."""
    try:
        document = msgspec.json.decode(document) if isinstance(document, bytes) else document
    except (msgspec.DecodeError, UnicodeError) as error:
        raise ConfigError("interest summary: not JSON; use the file of `kittiwake analyse interest`") from error
    summary = settings_from(document, Interest, "interest summary")
    summary.check()
    return summary


def prior(interest: Interest | None = None) -> Coefficients:
    """Return the cost coefficients to use before anything is measured.

    A workload summary raises the matcher's cost per subscription by the match rate, and its fixed cost by the
    publication size.
    """
    found = {layer: dict(values) for layer, values in PRIOR.items()}
    if interest is not None:
        found[MATCHER]["b"] += HIT_SECONDS * interest.matches_per_publication / max(interest.subscriptions, 1.0)
        found[MATCHER]["a"] += BYTE_SECONDS * interest.bytes_per_publication
    return found


assert tuple(NAMES) == LAYERS == tuple(PRIOR), "each layer has its coefficients"
