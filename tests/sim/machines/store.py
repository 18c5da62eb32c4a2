"""A model of the external store, which survives the loss of every machine."""

from __future__ import annotations

from collections import defaultdict

from cluster.coordinator.lease import Lease
from cluster.testing.assembly import CoordinatorDisk
from cluster.testing.matched_disk import MatchedDisk
from cluster.testing.session_disk import SessionDisk


class Store:
    def __init__(self):
        self.is_up = True
        self.lease = Lease()
        self.coordinator = CoordinatorDisk()
        self.sessions = defaultdict(SessionDisk)
        self.output = MatchedDisk()
        self._owners = {}

    def acquire(self, peer, incarnation):
        """Make a process the owner of its slot's rows; return False if a later one owns them."""
        self._owners[peer] = max(incarnation, self._owners.get(peer, 0))
        return self.owns(peer, incarnation)

    def owns(self, peer, incarnation):
        return self._owners[peer] == incarnation

    def leads(self, term):
        return self.lease.term == term

    def take_lease(self):
        self.lease = Lease(self.lease.term + 1, released=False)
        return self.lease.term

    def renew_lease(self):
        self.lease = self.lease._replace(counter=self.lease.counter + 1)
