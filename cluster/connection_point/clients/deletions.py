"""Logs and counts unread notifications that are deleted with their session or subscription."""

from typing import Final

from cluster.connection_point.clients.loss_log import LossLog
from cluster.connection_point.state.counters import DELETED_FOR, Counters
from cluster.messages.sessions import Deletion

_CAUSES: Final[dict[Deletion, str]] = {
    "expired": "its session has expired; it also misses what is published until it returns",
    "deleted": "its worker group was deleted, or an operator has deleted its session",
    "removed": "its sink, condition or user was removed",
    "ended": "it has ended its session",
    "unsubscribed": "it has closed a durable or shared subscription",
    "disconnected": "its connection has ended, and its session is not durable",
}


class Deletions:
    def __init__(self, counters: Counters, log: LossLog) -> None:
        self._counters = counters
        self._log = log

    def report(self, client_id: str, unread: int, cause: Deletion) -> None:
        if unread:
            self._counters[DELETED_FOR[cause]] += unread
            kind = "unread notifications deleted"
            self._log.add(f"{kind} ({cause})", client_id, unread, "", _CAUSES[cause], heading=f"{unread:,} {kind}")
