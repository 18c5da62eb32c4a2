"""Asks gateways and links how far they have delivered, for the timers that wait (`cluster/rules/forwarded.py`).

    the rule's connection point  -- FindProgress -->  all connection points  -- AskProgress -->  the forwarder
    all connection points        <-- FoundProgress --  its connection point  <-- Progress -----  once it has caught up

A forwarder that is cut off gives no answer. Requests are repeated while a timer waits, so any message may be lost. A
connected publisher that cannot be asked may be in the middle of a backlog. Its keys' timers
therefore count from the arrival of their newest reading.
"""

from collections.abc import Callable

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.rule_subscription import RuleSubscription
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.messages.relay import FindProgress, FoundProgress
from cluster.wire.frames import AskProgress, Progress

ASK_MS = 1000


class Forwarders:
    """Requests and distributes the progress of forwarders.

    Args:
        confirm: Called with a rule, and the progress of a forwarder that it waits for.
    """

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        channel: PeerChannel,
        confirm: Callable[[RuleSubscription[Session], FoundProgress], None],
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._channel = channel
        self._confirm = confirm
        self.waiting: dict[RuleSubscription[Session], None] = {}
        """The rules that may have a waiting timer."""
        self._ask_ms = 0

    def tick(self) -> None:
        if not self.waiting or self._clock.now_ms < self._ask_ms:
            return
        rules = ((subscription, subscription.running_rule) for subscription in self.waiting)
        awaited = {subscription: rule.awaited for subscription, rule in rules if rule is not None and rule.awaited}
        self.waiting = dict.fromkeys(awaited)
        if awaited:
            self._ask_ms = self._clock.now_ms + ASK_MS
            self._send_all(FindProgress(sorted(set().union(*awaited.values()))))

    def deadline_ms(self) -> Deadline:
        return self._ask_ms if self.waiting else NO_DEADLINE

    def received(self, message: FindProgress | FoundProgress) -> None:
        if isinstance(message, FoundProgress):
            for subscription in list(self.waiting):
                if subscription.running_rule is not None and message.publisher in subscription.running_rule.awaited:
                    self._confirm(subscription, message)
            return
        for publisher in message.publishers:
            session = self._table.by_client_id.get(publisher)
            if session is None or session.connection is None:
                continue
            connection = self._table.connections[session.connection]
            if not connection.reports_progress:
                self._send_all(FoundProgress(publisher, self._clock.time_us, is_assumed=True))
            elif not connection.owes_progress:
                connection.owes_progress = True
                self._out.write(session, AskProgress())

    def reported(self, connection: Connection, session: Session, frame: Progress) -> None:
        """Pass on a forwarder's answer. One that was not requested is ignored, because it costs a broadcast."""
        if connection.owes_progress:
            connection.owes_progress = False
            self._send_all(FoundProgress(session.client_id, frame.until_us))

    def _send_all(self, message: FindProgress | FoundProgress) -> None:
        view = self._membership.view
        for slot in () if view is None or self._membership.recovering else view.connection_points:
            self._channel.send(slot, message)
