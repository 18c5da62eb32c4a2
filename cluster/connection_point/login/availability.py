"""Decides when a connection point's ports accept new clients.

With shared ports, the kernel and the load balancer send clients to any connection point that listens. One that cannot
serve must therefore stop listening. A connection point with ports of its own keeps them open, and refuses logins with a
reason.

A recovery does not make a connection point unavailable: it pauses the whole cluster, so no other would do better.
"""

from cluster.connection_point.login.login import Login
from cluster.connection_point.state.output import Output
from cluster.messages import ServeClients, SuspendClients


class Availability:
    """Emits the instructions that open and close a connection point's ports."""

    def __init__(self, out: Output, login: Login) -> None:
        self._out = out
        self._login = login
        self.may_serve = self.is_cut_off = False
        self._sent: ServeClients | SuspendClients | None = None

    def serve(self) -> None:
        """Handle the coordinator's permission to serve clients."""
        self.may_serve, self._sent = True, None
        self.update()

    def set_cut_off(self, is_cut_off: bool) -> None:
        """Record whether this connection point has lost contact with the cluster, and may have been replaced."""
        self.is_cut_off = is_cut_off
        self.update()

    def update(self) -> None:
        """Open or close the ports if the state has changed."""
        wanted: ServeClients | SuspendClients | None = ServeClients() if self.may_serve else None
        if self._login.is_shared and self.is_cut_off:
            wanted = SuspendClients("cut off")
        elif self._login.is_shared and self._login.is_closed:
            wanted = SuspendClients("leaving")
        if wanted is not None and wanted != self._sent:
            self._sent = wanted
            self._out.append(wanted)
