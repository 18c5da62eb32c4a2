"""Deliberate bugs in links, each of which the simulation must catch."""

from unittest.mock import patch

from cluster.language.tree import EVERYTHING
from cluster.links import directions
from cluster.uplink.destination import PublishingDestination
from cluster.uplink.source import SubscribingSource
from cluster.wire.origin import link_id
from tests.sim.links import world


def _announces_anything(origin, *, counts_storage):
    return PublishingDestination(link_id(origin), counts_storage=counts_storage)


MUTANTS = {
    "counts-for-links": lambda: patch.object(directions, "_LinkDestination", _announces_anything),
    "forwards-forwarded": lambda: patch.object(directions, "NOT_FORWARDED", EVERYTHING),
    "configured-name": lambda: patch.object(world.SimulatedCluster, "id", world.CONFIG.name),
    "retained-again": lambda: patch.object(directions, "_LinkSource", SubscribingSource),
}
