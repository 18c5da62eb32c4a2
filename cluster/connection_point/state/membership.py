"""The connection point's cluster membership."""

from __future__ import annotations

from dataclasses import dataclass

from cluster.view import View


@dataclass(slots=True)
class Membership:
    """The connection point's slot and its views of the cluster. Only `ViewChanges` writes to it."""

    slot: int
    view: View | None = None
    """The current view; None until the coordinator installs the first one."""
    next: View | None = None
    """The view that is prepared and not yet committed."""
    recovering: bool = False
    """True from Recover to Resume. Meanwhile, access points are sent only the subscriptions that Rebuild requests."""
