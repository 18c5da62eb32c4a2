"""The connection point's cluster membership."""

from dataclasses import dataclass

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, Peer
from cluster.view import View
from cluster.view.routing import access_point_of


@dataclass(slots=True)
class Membership:
    """The connection point's own number (slot) and its cluster membership views. Only `ViewChanges` sets a view."""

    slot: int
    view: View | None = None
    """The current cluster membership view; None until the coordinator installs the first one."""
    next: View | None = None
    """The next cluster membership view, which the coordinator has announced but not yet committed."""
    recovering: bool = False
    """Whether the cluster is recovering from a failure. Client requests are not forwarded meanwhile."""
    cluster: str = ""
    """The cluster's id, which arrives with the permission to serve clients."""
    lineage: str = ""
    """`Welcome.lineage`, which arrives with the id."""

    @property
    def can_route(self) -> bool:
        """Whether other slices can be reached. Ticks and the list of users can arrive before the first view."""
        return self.view is not None and not self.recovering

    @property
    def others(self) -> list[int]:
        """The slots of the other connection points."""
        return [] if self.view is None else [slot for slot in self.view.connection_points if slot != self.slot]

    @property
    def known_slots(self) -> set[int]:
        """The slots of the connection points in the current or the next view."""
        return {slot for view in (self.view, self.next) if view is not None for slot in view.connection_points}

    def access_point(self, client: int) -> Peer:
        """Return the access point that serves a client key in the current view."""
        assert self.view is not None, "a client before the first view"
        return Peer(ACCESS_POINT, access_point_of(self.view, client))

    def is_beside(self, slot: int) -> bool:
        """Return whether the connection point in `slot` runs on this machine."""
        if self.view is None:
            return False
        own, other = (self.view.member(Peer(CONNECTION_POINT, one)) for one in (self.slot, slot))
        return own is not None and other is not None and own.host == other.host

    def has_slot(self, slot: int) -> bool:
        """Return whether the current view has a connection point in `slot`."""
        return self.view is not None and slot in self.view.connection_points
