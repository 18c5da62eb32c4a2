"""Imitates a fleet whose reconnects cause barriers: view changes that only flush the messages in flight."""

from cluster.coordinator.machine import Coordinator
from cluster.coordinator.records import State
from cluster.messages import CONNECTION_POINT, ClientsMoved, Received, Report, Tick


def keep_barriers_coming(monkeypatch) -> None:
    """Let the first staying connection point ask for a barrier before every tick and every report of a slice."""
    handle = Coordinator.handle

    def handle_after_request(self, event):
        shared, out = self._shared, []
        is_periodic = isinstance(event, Tick) or (isinstance(event, Received) and isinstance(event.message, Report))
        if is_periodic and shared.state is State.SERVING:
            peer = next(one for one in shared.current_view.peers(CONNECTION_POINT) if not shared.records[one].moving)
            out = handle(self, Received(peer, ClientsMoved(0)))
        return out + handle(self, event)

    monkeypatch.setattr(Coordinator, "handle", handle_after_request)
