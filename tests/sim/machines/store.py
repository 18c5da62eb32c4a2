"""A model of the external store, which survives the loss of every machine."""

from collections import defaultdict

from cluster.coordinator.lease import Lease
from cluster.messages import EXIT_POINT
from cluster.testing.assembly import CoordinatorDisk
from cluster.testing.matched_disk import MatchedDisk
from cluster.testing.session_disk import SessionDisk


class Store:
    def __init__(self):
        self.is_up = True
        self.is_full = False  # the slices' writes wait, while the lease and the checks, which update a row, succeed
        self.lease = Lease()
        self.coordinator = CoordinatorDisk()
        self.sessions = defaultdict(SessionDisk)
        self.output = MatchedDisk()
        self._owners, self._fenced = {}, set()

    def acquire(self, peer, incarnation):
        """Make a process the owner of its slot's rows; return False if a later one owns them."""
        self._owners[peer] = max(incarnation, self._owners.get(peer, 0))
        return self.owns(peer, incarnation)

    def owns(self, peer, incarnation):
        return self._owners[peer] == incarnation and incarnation not in self._fenced

    def fence_removed(self, slots):
        """Refuse further writes of the exit points outside `slots`, as a recovery does before it reads the marks."""
        self._fenced |= {
            owner for peer, owner in self._owners.items() if peer.layer == EXIT_POINT and peer.slot not in slots
        }

    def leads(self, term):
        return self.lease.term == term

    def take_lease(self):
        self.lease = Lease(self.lease.term + 1, released=False)
        return self.lease.term

    def renew_lease(self):
        self.lease = self.lease._replace(counter=self.lease.counter + 1)
