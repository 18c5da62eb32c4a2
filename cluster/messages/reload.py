"""Messages that distribute a reloaded configuration from the coordinator to the connection points."""

from cluster.messages.base import Message


class Reload(Message, frozen=True, array_like=True, tag=180, gc=False):
    """Coordinator to connection points: the changed settings, sent before accepting clients and on reloads."""

    version: int
    """The number of reloads since the cluster started."""
    changes: bytes
    """All changes since the cluster started, as JSON; see `cluster/config/changes.py`."""


class Reloaded(Message, frozen=True, array_like=True, tag=181, gc=False):
    """Connection point to coordinator: this version of the configuration is in effect."""

    version: int


ReloadMessage = Reload | Reloaded
