"""Describes the broken paths between a machine and another machine, the store or the object storage."""

from textwrap import shorten
from typing import NamedTuple

from cluster.health.verdict import Fault
from cluster.helpers.quantities import duration_text

LANE_DOWN_GAUGE = "lanes_down"
"""How many of a slice's lanes are down, if any. Each of them has this key with `:LAYER:SLOT:INCARNATION`."""
EVICTED_GAUGE = "evicted"  # present once a slice has received Evict


class Service(NamedTuple):
    name: str
    gauge: str  # is 1 while a slice waits for the service
    advice: str


STORE, OBJECTS = "store", "object_storage"
SERVICES = {
    STORE: Service(
        "the store", "store_unavailable", "check its route to PostgreSQL's primary, pg_hba.conf and store.password_file"
    ),
    OBJECTS: Service(
        "the object storage", "output_storage_unavailable", "check its route to the object storage, and its credentials"
    ),
}
_LANE_ADVICE = "check the route, the MTU and the firewalls between these machines, and their files for lanes.tls"


class PathFacts(NamedTuple):
    machine: str
    targets: list[str]  # the addresses of other machines, or keys of SERVICES
    error: str  # of the latest check, or ""

    @property
    def names(self) -> str:
        return " or ".join(SERVICES[one].name if one in SERVICES else one for one in self.targets)

    @property
    def text(self) -> str:
        if not self.targets:
            return f"{self.machine} was evicted"
        return f"{self.machine} cannot reach {self.names}" + (f" ({shorten(self.error, 260)})" if self.error else "")

    @property
    def advice(self) -> str:
        steps = (SERVICES[one].advice if one in SERVICES else _LANE_ADVICE for one in self.targets)
        return "; ".join(dict.fromkeys(steps))

    def blockage(self, *, lacks_capacity: bool) -> Fault:
        """Return the verdict on a path for which slices wait, although no machine has been evicted."""
        text, advice = f"slices wait because {self.text}", self.advice
        if lacks_capacity:
            text, advice = f"{text}, and they do not fit on the other machines", f"{advice}; or add a machine"
        return Fault("broker", "network", "stalled", text, advice)


def exclusion_finding(facts: PathFacts, held_ms: int | None, *, is_drained: bool = False) -> Fault:
    """Return the fault about an excluded machine, or the warning if its checks must only pass for `held_ms` more."""
    if held_ms is None:
        step = (
            "the path is checked again after `kittiwake drain --undo`"
            if is_drained
            else "the machine then returns by itself"
        )
        text, advice = f"{facts.text}, so it is out of service", f"{facts.advice}; {step}"
    else:
        text = f"{facts.machine} reaches {facts.names.replace(' or ', ' and ')} again"
        advice = f"none; it returns to service if that holds for another {duration_text(held_ms / 1000)}"
    return Fault("broker", "network", "problem", text, advice)
