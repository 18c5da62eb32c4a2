"""Dispatches each client frame to its handler, and charges the cost to the client's processing time budget."""

from cluster.connection_point.conditions.requests import is_shared_subscription
from cluster.connection_point.interest.tracker import SourceFrame
from cluster.connection_point.parts import Parts
from cluster.connection_point.state.records import TURN_US, Connection, Refusal, Session
from cluster.connection_point.subscribing.subscription_checks import CHANGE_US
from cluster.messages.ids import SESSION_MASK
from cluster.wire import frames
from cluster.wire.compression import Decompressor
from cluster.wire.content import CONTENT
from cluster.wire.groups import group_of
from cluster.wire.results import KEY_PREFIX

# Estimated processing times in microseconds, which are charged to `Connection.allowance` (see `endpoints/turns.py`).
PUBLISH_US = 20  # per Publish frame
PERMIT_US = 6  # per publication, if the user's role restricts or sets attributes
BIND_US = 16  # per message with a raw payload (MQTT, links, HTTP) to which such a role is applied
BIND_BYTES_PER_US = 10  # the speed of applying the role to that payload
KEEP_US = 10  # per retained message
DECOMPRESS_BYTES_PER_US = 200
MOVE_US = 5  # per queued notification that is moved when its subscription is paused or resumed


class ClientRequests:
    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._membership = parts.membership
        self._table = parts.table
        self._out = parts.out
        self._intake = parts.publication_intake

    def must_wait(self, connection: Connection, frame: frames.ClientFrame) -> bool:
        """Return whether a client's request must be deferred because it cannot be handled yet.

        Requests wait during a recovery, while too many of their kind are pending, and while the session is moving to
        another connection point, because its subscriptions must not change then.
        """
        parts = self._parts
        is_change = isinstance(frame, (frames.Subscribe, frames.Unsubscribe, frames.SetContext))
        if is_change and self._intake.unstored.precedes(connection):
            return True
        if isinstance(frame, (frames.Subscribe, frames.Unsubscribe)):
            session = connection.session
            # Only durable sessions are copied to another connection point, and the copy would miss this change.
            if session and session.durable is not None and (not session.may_change or parts.changes.is_gate_full):
                return True
            if self._membership.recovering or parts.changes.full or (session and parts.contexts.is_locked(session)):
                return True
            # The remaining reasons concern the filter, and an Unsubscribe has none.
            if session is None or isinstance(frame, frames.Unsubscribe):
                return False
            return (
                parts.filter_work.must_wait(connection, frame.filter)
                or parts.subscription_checks.must_wait(session, frame)
                or parts.condition_requests.awaits_shared(connection, session, frame)
            )
        if isinstance(frame, frames.SetContext) and connection.session is not None:
            return self._membership.recovering or parts.contexts.is_full(connection.session)
        if isinstance(frame, frames.Define):
            return parts.condition_requests.must_wait(connection, frame)
        # An MQTT client's filters are parsed before they become frames. EndTurn reports that cost, so it is the frame
        # that waits when the parsing budget is spent.
        if isinstance(frame, frames.EndTurn) and connection.is_mqtt:
            return frame.cost_us > 0 and parts.filter_work.must_wait(connection, None)
        if isinstance(frame, frames.Advertise):
            return self._membership.recovering or parts.filter_work.must_wait(connection, frame.filter)
        if isinstance(frame, frames.ListSources):
            return not parts.interest.knows_all_sources()
        if isinstance(frame, frames.RenewLease):  # changes of interest do not arrive during a recovery
            return self._membership.recovering
        if isinstance(frame, frames.SetAside):
            return connection.session is not None and not connection.session.may_change
        if isinstance(frame, frames.Compressed):  # it can be decompressed only once, so its Publish must not wait
            # These are the conditions under which `handle` defers a Publish. Keep the two the same.
            after = connection.publishes_after
            return self._membership.recovering or bool(after and not parts.journal.has(after))
        if isinstance(frame, frames.Unpublish):
            return self._membership.recovering or parts.retained.full
        return False

    def waits_for_filter(self, connection: Connection) -> bool:
        """Return whether the connection is blocked by the filter parsing budget or by the parser's worker process."""
        return self._parts.filter_work.holds(connection.number) or self._parts.filter_parsing.holds(connection.number)

    def handle(self, connection: Connection, frame: frames.ClientFrame) -> bool:
        """Handle a frame. Return False, having done nothing, if it must wait. Raises Refusal."""
        session = connection.session
        if session is None:
            if not isinstance(frame, frames.Hello):
                raise Refusal("malformed", f"{type(frame).__name__} before Hello")
            if frame.forwards:  # the rules of the broker behind an uplink or link need the attribute
                connection.hides_empties = False
            self._parts.login.hello(connection, frame)
        elif isinstance(frame, frames.Publish):  # the next four types are hot, and class patterns are slow
            after = connection.publishes_after
            if self._membership.recovering or (after and not self._parts.journal.has(after)):
                return False
            connection.allowance -= PUBLISH_US
            if frame.valid_for_ms or not session.permission.unrestricted_publish:
                connection.allowance -= _extra_cost_us(session, frame)
            if not connection.is_mqtt:  # the broker builds an MQTT client's frames itself
                self._intake.validate(session, frame)
            original, connection.original = connection.original, b""
            self._intake.publish(session, frame, connection.now_us, original)
        elif type(frame) is frames.Consumed:
            self._consumed(session, frame.count)
        elif type(frame) is frames.Settle:
            self._parts.durable_sessions.settle(session, frame)
        elif type(frame) is frames.KeepIdentifiers:
            self._parts.mqtt_sessions.handle(connection, session, frame)
        elif self.must_wait(connection, frame):
            return False
        elif type(frame) is frames.Compressed:
            connection.decompressor = connection.decompressor or Decompressor()
            inner = connection.decompressor.decompress(frame, connection.frame_bytes)
            connection.allowance -= len(inner.payload) // DECOMPRESS_BYTES_PER_US
            return self.handle(connection, inner)
        else:
            self._request(connection, session, frame)
        return True

    def _consumed(self, session: Session, count: int) -> None:
        queue = session.queue
        unsettled = 0 if session.stalled_ms is None else queue.unsettled
        if not queue.consume(count):
            raise Refusal("malformed", f"Consumed({count}) is out of range of the notifications sent")
        if unsettled and queue.unsettled < unsettled:  # the client makes progress, so it is not stalled
            session.stalled_ms = None
        is_busy = queue.queued or session.subscriptions.serving or session.holds or session.rule_subscriptions
        if is_busy or session.durable is not None or session.subscriptions.replays:  # else there is nothing to send
            self._table.touched[session.key & SESSION_MASK] = session

    def _request(self, connection: Connection, session: Session, frame: frames.ClientFrame) -> None:
        parts = self._parts
        match frame:
            case frames.Subscribe() if parts.condition_requests.refuses_shared(connection, session):
                connection.allowance -= CHANGE_US
            case frames.Subscribe():
                cost = parts.subscription_intake.subscribe(session, frame)
                connection.allowance -= parts.filter_parsing.allowance_cost(cost)
                parts.filter_work.spend(connection, cost)
            case frames.SetAside():
                connection.allowance -= CHANGE_US + MOVE_US * parts.durable_sessions.set_aside(session, frame)
            case frames.Unsubscribe():
                connection.allowance -= CHANGE_US
                parts.subscription_intake.unsubscribe(session, frame)
            # An Unpublish names a replacing key or a sequence number. Keys with this prefix hold the results of
            # conditions, which no client may withdraw.
            case frames.Unpublish(_, _, _, key) if key.startswith(KEY_PREFIX):
                raise Refusal("malformed", "a replacing key that belongs to a condition")
            case frames.Unpublish(request, _, _, key) if key:
                connection.allowance -= CHANGE_US
                parts.publication_intake.unpublish_key(session, connection.number, request, key)
            case frames.Unpublish(request, instance, sequence):
                connection.allowance -= CHANGE_US
                parts.retained.unpublish(connection.number, request, session.client_id, instance, sequence)
            case frames.SetContext():
                connection.allowance -= parts.contexts.set_context(session, frame)
            case frames.Define(action="retire", number=int(number)) if not is_shared_subscription(session, number):
                connection.allowance -= parts.retirement.retire_for_client(session, frame, number)
            case frames.Define():
                parts.condition_requests.define(connection, session, frame)
            case frames.CheckFit():
                connection.allowance -= parts.filter_checker.check(session, frame)
            case frames.ListSources():
                parts.interest.update_listing()
                reply, cost = parts.source_directory.answer(frame, session.permission.receive_form)
                connection.allowance -= cost
                self._out.write(session, reply)
            case frames.EmitState():
                connection.allowance -= parts.rule_runner.emit_state(session, frame)
            case frames.BeginSession(begins_anew=True) if connection.is_mqtt:
                parts.leavers.started_clean(session)
                parts.mqtt_sessions.handle(connection, session, frame)
            case frames.BeginSession() | frames.PublishAgain():
                parts.mqtt_sessions.handle(connection, session, frame)
            case frames.EndTurn(request, cost_us):
                if not connection.is_mqtt:
                    raise Refusal("malformed", "EndTurn is for MQTT")
                connection.allowance -= TURN_US
                parts.filter_work.spend(connection, cost_us)
                self._out.write(session, frames.Done(request))
            case _ if isinstance(frame, SourceFrame):
                cost = parts.interest.handle(session, frame)
                connection.allowance -= CHANGE_US + cost
                parts.filter_work.spend(connection, cost)
            # The message belongs to the next Publish, for which `handle` takes it from the connection.
            case frames.Original(message):
                connection.allowance -= BIND_US + len(message) // BIND_BYTES_PER_US
                connection.original = message
            case frames.RenewToken(token):
                connection.allowance -= TURN_US
                parts.login.renew(connection, session, token)
            case frames.GroupHeartbeat():
                connection.allowance -= TURN_US
                parts.groups.heartbeat(session, frame)
            case frames.Pong():
                parts.connections.pong(connection, session)
            case frames.Progress():
                parts.rule_runner.forwarders.reported(connection, session, frame)
            case frames.Goodbye(end_session, expires_s):
                if session.durable is not None:
                    session.durable.keep_for(expires_s)
                    if group_of(session.client_id) and session.durable.settlement.reports_handed:
                        session.durable.progress.recall_unread()
                if expires_s == frames.LAST_GOODBYE:
                    parts.finished_publishers.disconnected(session)
                # This must precede `remove`, which would treat the client as one that may not know that it is
                # disconnected.
                parts.interest.disconnected(session, is_lost=False)
                parts.connections.remove(connection)
                # An MQTT session that is moving expires instead, so that its will is neither lost nor early.
                durable = session.durable
                is_moving = durable is not None and (durable.residence.is_cut or durable.awaits_return)
                if end_session and durable is not None and connection.is_mqtt and is_moving:
                    durable.keep_for(1)  # expires in one second
                elif end_session and durable is not None:
                    parts.durable_sessions.end(session, "ended")
                connection.endpoint.close()
            case frames.Suspended() | frames.HoldWill() | frames.DropWill() if not connection.is_mqtt:
                raise Refusal("malformed", f"{type(frame).__name__} is for MQTT")
            case frames.Suspended():
                connection.is_suspended = connection.suspended_ms is not None
            case frames.HoldWill():
                parts.wills.hold(connection)
            case frames.DropWill():
                parts.wills.drop(session)
            case frames.MoveOver(is_whole):
                parts.memory_receiver.move_over(session, is_whole=is_whole)
            case frames.Moved(successor):
                parts.client_moves.moved(session, successor)
            case frames.Hello():
                raise Refusal("malformed", "a second Hello")


def _extra_cost_us(session: Session, frame: frames.Publish) -> int:
    """Return the time in µs to apply the user's role to a frame's publications, and to retain them."""
    count = len(frame.lengths) // 4
    cost = KEEP_US * count if frame.valid_for_ms else 0
    if not session.permission.unrestricted_publish:
        cost += PERMIT_US * count
        if session.publications.is_mqtt or CONTENT.encode() in frame.payload:  # links and HTTP send raw payloads too
            cost += BIND_US * count + len(frame.payload) // BIND_BYTES_PER_US
    return cost
