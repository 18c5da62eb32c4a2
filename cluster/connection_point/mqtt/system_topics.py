"""Collects the cluster-wide metrics that MQTT clients read under `$SYS/broker/`, using Mosquitto's topic names.

A connection point with a `$SYS` subscriber requests the metrics of all connection points, sums them, and sends them
directly to the subscriber. As ordinary publications they would also reach the matched output and every SDK subscriber
with the filter `true`.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from importlib.metadata import version

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.deadlines import SOON, Deadline
from cluster.messages import AboutMetrics, AskBrokerMetrics, BrokerMetrics
from cluster.mqtt.topics import BROKER_TOPICS

ASK_AGAIN_MS = 1000
"""A request for metrics is repeated if the replies are not complete after this time."""


class SystemTopics:
    """Requests, sums and caches the `$SYS` metrics.

    Args:
        gauges: Returns this connection point's own metrics.
        interval_s: How long the summed metrics are cached.
    """

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        channel: PeerChannel,
        gauges: Callable[[], dict[str, int]],
        interval_s: int,
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._channel = channel
        self._gauges = gauges
        self._interval_ms = 1000 * interval_s
        self.bytes_received = self.bytes_sent = 0
        self.started_ms = 0
        self._asked_ms: int | None = None  # when the pending request was sent; None without one
        self._answers: dict[int, dict[str, int]] = {}  # the replies to it, by slot
        self._values: dict[str, int | str] = {}  # the sums by topic, cached until `_current_until_ms`
        self._current_until_ms = 0

    def current(self) -> Mapping[str, int | str] | None:
        """Return the metrics by topic, or None while they are being collected. New values come in a new object."""
        is_due = self._asked_ms is None or self._clock.now_ms - self._asked_ms >= ASK_AGAIN_MS
        if (
            self._clock.now_ms >= self._current_until_ms
            and is_due
            and self._membership.view is not None
            and not self._membership.recovering
        ):
            self._asked_ms, self._answers = self._clock.now_ms, {}
            for slot in self._membership.view.connection_points:
                self._channel.send(slot, AskBrokerMetrics())
        # Keep serving the old values during the next request, so that every client's tick finds some.
        return self._values if self._values and self._clock.now_ms < self._current_until_ms + ASK_AGAIN_MS else None

    def deadline_ms(self) -> Deadline:
        """Return when `current` asks for new values."""
        return SOON if self._asked_ms is None else max(self._current_until_ms, self._asked_ms + ASK_AGAIN_MS)

    def received(self, sender: int, content: AboutMetrics) -> None:
        """Reply to a request for metrics, or record a reply."""
        assert self._membership.view is not None, "a message before the first view"
        if isinstance(content, AskBrokerMetrics):
            self._channel.send(sender, BrokerMetrics(self._own()))
        elif self._asked_ms is not None:
            self._answers[sender] = content.values
            if self._answers.keys() >= set(self._membership.view.connection_points):
                self._add_up()

    def _own(self) -> dict[str, int]:
        gauges = self._gauges()
        away = len(self._table.sessions) - len(self._table.by_client_id) - gauges["durable_arriving"]
        return {
            "uptime": (self._clock.now_ms - self.started_ms) // 1000,
            "clients/connected": gauges["sessions"],
            "clients/disconnected": away,
            "clients/total": gauges["sessions"] + away,
            "subscriptions/count": gauges["subscriptions"],
            "retained messages/count": gauges["valid_publications"],
            "store/messages/count": gauges["valid_publications"] + gauges["queued"] + gauges["durable_queued"],
            "messages/received": gauges["accepted"],
            "messages/sent": gauges["notifications"],
            "publish/messages/received": gauges["accepted"],
            "publish/messages/sent": gauges["notifications"],
            "publish/messages/dropped": gauges["dropped"],
            "bytes/received": self.bytes_received,
            "bytes/sent": self.bytes_sent,
        }

    def _add_up(self) -> None:
        sums: Counter[str] = Counter()
        for answer in self._answers.values():
            sums.update(answer)
        uptime_s = max(answer["uptime"] for answer in self._answers.values())
        named = self._values.get(BROKER_TOPICS + "version") or f"kittiwake version {version('kittiwake')}"
        values: dict[str, int | str] = {"version": named, **sums, "uptime": f"{uptime_s} seconds"}
        self._values = {BROKER_TOPICS + name: value for name, value in values.items()}
        self._asked_ms, self._current_until_ms = None, self._clock.now_ms + self._interval_ms
