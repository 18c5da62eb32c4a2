"""The lifecycle of durable sessions: creating, restoring, attaching, detaching and ending them.

A durable session survives disconnections and restarts because its state is on disk. Messages that depend on that state
are sent only once it is written: Delivered for a publication, Done for a subscription, and Welcome.

A session receives all notifications under one client key. Each connection publishes under a separate key, so that an
acknowledgement for an earlier connection is not mistaken for one of the current connection.
"""

from collections.abc import Iterable
from functools import partial
from itertools import compress

from cluster.connection_point.clients.deletions import Deletions
from cluster.connection_point.clients.sessions import SessionFactory
from cluster.connection_point.delivery.run_tokens import RunTokens
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable_lifecycle.deadlines import Deadlines
from cluster.connection_point.durable_lifecycle.expected_readers import ExpectedReaders
from cluster.connection_point.filters.context_filters import ContextFilters
from cluster.connection_point.hand_back.leavers import LeavingMembers
from cluster.connection_point.journal import Recovered
from cluster.connection_point.migration.client_departure import ClientDeparture
from cluster.connection_point.migration.handover import Handovers
from cluster.connection_point.mqtt.mqtt_sessions import MqttSessions
from cluster.connection_point.mqtt.wills import Wills
from cluster.connection_point.past.replays import Replays
from cluster.connection_point.publishing.publication_intake import PublicationIntake
from cluster.connection_point.queue.silent_publishers import PointWatermarks
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.routing.client_names import ClientNames
from cluster.connection_point.routing.shared_groups import group_member
from cluster.connection_point.rules.runner import RuleRunner
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import NO_OUTBOX, Refusal, Session
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.table import ClientTable
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.helpers.empty import NO_DICT
from cluster.language.context import names_in
from cluster.messages import (
    ACCESS_POINT,
    COORDINATOR_PEER,
    DurableEnded,
    Peer,
    Send,
    SubscriptionChange,
    client_key,
    subscription_id,
)
from cluster.messages.ids import SESSION_MASK, SUBSCRIPTION_MASK
from cluster.messages.sessions import Deletion
from cluster.mqtt.subscribing import FETCHER_BIT
from cluster.users.gate import Gate
from cluster.wire import columns, frames
from cluster.wire.results import PUBLISHER_PREFIX
from cluster.wire.sink_queues import PROVISIONAL_VARIABLE, RETIRING_VARIABLE


class DurableSessions:
    """Manages the lifecycle of durable sessions, and their clients' acknowledgements and paused subscriptions."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        gate: Gate,
        watermarks: PointWatermarks,
        client_names: ClientNames,
        resident_sessions: ResidentSessions,
        sessions: SessionFactory,
        mqtt_sessions: MqttSessions,
        wills: Wills,
        publication_intake: PublicationIntake,
        changes: PendingChanges,
        client_departure: ClientDeparture,
        handovers: Handovers,
        retained: RetainedService,
        rule_runner: RuleRunner,
        replays: Replays,
        tokens: RunTokens,
        readers: ExpectedReaders,
        deletions: Deletions,
        leavers: LeavingMembers,
    ) -> None:
        self._leavers = leavers
        self._tokens = tokens
        self.readers = readers
        self._deletions = deletions
        self._replays = replays
        self._rule_runner = rule_runner
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._gate = gate
        self._watermarks = watermarks
        self._client_names = client_names
        self._resident_sessions = resident_sessions
        self._journal = resident_sessions.journal
        self.deadlines = Deadlines(table, resident_sessions, watermarks)
        self._sessions = sessions
        self._mqtt_sessions = mqtt_sessions
        self._wills = wills
        self._publication_intake = publication_intake
        self._changes = changes
        self._client_departure = client_departure
        self._handovers = handovers
        self._retained = retained
        self._unregistered: dict[int, Session] = {}
        """Restored sessions, by number, whose subscriptions have not been sent to the matchers yet."""
        self._retrying: dict[int, DurableSession] = {}
        """The sessions, by number, that may have refused notifications waiting for a retry."""

    def restore(self, recovered: Recovered) -> None:
        for publisher, instance, sequence in recovered.took:
            self._watermarks.raise_to((publisher, instance), sequence)
        for durable in self._resident_sessions.restore(recovered):
            session = self.detached(durable, Peer(ACCESS_POINT, 0))
            for number, held in durable.subscriptions.items():
                identity = subscription_id(session.key, number)
                session.subscriptions.held[number] = SubscriptionChange(
                    self._changes.number(), identity, held.normal_form, group_member(session, number)
                )
                self._table.shared_rules.update(durable.number, number, held.normal_form)
            self._unregistered[durable.number] = session
            self._mqtt_sessions.restored(durable)
            self.deadlines.watch(durable)

    def detached(self, durable: DurableSession, access_point: Peer) -> Session:
        """Create and register the `Session` of a durable session that has no connection."""
        session = Session(
            connection=None,
            client_id=durable.client_id,
            key=client_key(self._membership.slot, durable.number),
            instance=durable.instance,
            access_point=access_point,
            outbox=NO_OUTBOX,
        )
        self._table.add_session(durable.number, session)
        session.make_durable(durable)
        texts = {number: held.filter for number, held in durable.subscriptions.items()}
        if any(map(names_in, texts.values())):
            session.context_filters = ContextFilters.restored(durable.context, durable.share_context_retained(), texts)
        for number in {0, *texts}:  # number 0 is live by default, so it must always be set
            session.subscriptions.set_live(number, number in texts)
        session.subscriptions.closed_any = True  # matches for a subscription that was closed earlier may still arrive
        self.readers.watch(session)
        return session

    def awaits(self, session: Session) -> bool:
        """Return whether a restored session's subscriptions still have to be sent to the matchers."""
        return session.key & SESSION_MASK in self._unregistered

    def register(self) -> None:
        """Send the restored subscriptions to the matchers, unless a recovery already did. Called before any login."""
        unregistered, self._unregistered = self._unregistered, {}
        for session in unregistered.values():
            for held in list(session.subscriptions.held.values()):
                number = held.subscription & SUBSCRIPTION_MASK
                change = self._changes.create(
                    session.key & SESSION_MASK, None, None, held.subscription, held.normal_form
                )
                session.subscriptions.held[number] = change
                self._changes.send(session.access_point, [change])

    def attach(self, hello: frames.Hello, window: int) -> Session:
        """Create or resume a client's durable session. Welcome is sent once the connection is recorded on disk."""
        durable = self._resident_sessions.find(hello.client_id)
        resumed = durable is not None
        listed: list[tuple[int, str, str]] = []
        if durable is None:
            session = self._sessions.new(hello, window)
            durable = self._resident_sessions.open(session.key & SESSION_MASK, hello.client_id)
            session.make_durable(durable)
        else:
            session = self._table.sessions[durable.number]
            self._wills.resume(session, hello.instance)
            if hello.session != durable.name:  # the client does not know this session's subscriptions
                listed = [
                    (number, one.filter, one.policy.text) for number, one in sorted(durable.subscriptions.items())
                ]
        number = self._sessions.number()
        session.publications.key = client_key(self._membership.slot, number)
        self._publication_intake.register(number, session)
        durable.attach(
            window,
            hello.instance,
            expires_s=hello.expires_s,
            max_deliver=hello.max_deliver,
            reports_handed=hello.reports_handed,
        )
        if durable.progress.retries and hello.knows_delays:
            durable.progress.resume_delays(self._clock.now_ms, self._clock.time_us // 1000)
            self._retrying[durable.number] = durable
        else:
            durable.progress.end_delays(list(durable.progress.retries))
        self._rule_runner.send_failures(session, session.rule_subscriptions)
        session.greeting = (resumed, listed)
        self._journal.then(partial(self.greet, session))
        return session

    def greet(self, session: Session) -> None:
        """Send the Welcome frame that completes a login, if the session is ready.

        It is ready once the connection is recorded on disk and the matchers have confirmed its subscription changes.
        """
        greeting = session.greeting
        if greeting is None or session.awaits_takeover or session.durable is None:
            return
        durable = session.as_durable
        self._changes.update_groups(session)
        if durable.progress.is_open and session.subscriptions.in_force:
            session.greeting = None
            durable.store_window()
            self._mqtt_sessions.greet(session, durable)
            is_mqtt = self._table.is_mqtt(session)
            fetchers = [number for number in durable.subscriptions if is_mqtt and number & FETCHER_BIT]
            session.subscriptions.fetchers = dict.fromkeys(fetchers, durable.queue.next - 1) or NO_DICT
            resumed, listed = greeting
            # A device that never got its first CONNACK must learn that it has to subscribe.
            has_begun = durable.subscriptions or (durable.mqtt is not None and durable.mqtt.has_begun)
            is_unused = is_mqtt and not has_begun
            self._sessions.welcome(session, resumed and not is_unused, listed)
            self._table.touched[durable.number] = session

    def detach(self, session: Session, durable: DurableSession, code: str) -> None:
        """Detach a durable session from its connection, which has ended. `code` is as in `Connections.remove`."""
        session.connection = None
        session.greeting = None
        self._changes.update_groups(session)
        if durable.mqtt is not None and durable.mqtt.received:
            confirm = self._mqtt_sessions.confirmation(session, durable.mqtt)
            self._publication_intake.outcomes.when_acknowledged(session, confirm)
        self._publication_intake.end(session)
        durable.detach(self._clock.now_ms, is_expected=self.readers.will_return(session, code))
        self.readers.watch(session)
        self.deadlines.watch(durable)
        self._wills.publish_if_due(session)
        self._table.touched[durable.number] = session

    def end(self, session: Session, cause: Deletion) -> None:
        """End a session, and report its unread notifications."""
        durable, ended = session.as_durable, DurableEnded(session.client_id)
        self._leavers.session_ended(session, cause)
        # What a sink's replaced queue still holds is also in the queues of another generation.
        if not (cause == "ended" and {PROVISIONAL_VARIABLE, RETIRING_VARIABLE} & durable.context.keys()):
            self._deletions.report(session.client_id, durable.unsettled, cause)
        if cause != "ended" and _has_to_be_notified(durable):
            ended = DurableEnded(session.client_id, cause, durable.unsettled + durable.losses.unknown_to_client)
        self._end(session, ended)

    def end_moved(self, session: Session) -> None:
        """End a session that another connection point has taken over."""
        self._end(session, DurableEnded(session.client_id))

    def _end(self, session: Session, ended: DurableEnded) -> None:
        self._wills.session_ended(session, by_login=False)
        self.discard(session)
        self._out.append(Send(COORDINATOR_PEER, ended))
        self._handovers.cancel(session.residence)
        self._client_departure.schedule_check()

    def end_orphans(self, sessions: Iterable[DurableSession]) -> None:
        """End those of the sessions whose user was removed, before a new user with the same name can resume them."""
        for durable in list(sessions) if self._membership.view is not None else ():
            if durable.residence.may_end and durable.has_lost_owner(self._gate):
                session = self._table.sessions[durable.number]
                if session.connection is None:
                    self.end(session, "removed")

    def discard(self, session: Session) -> None:
        """Delete a disconnected session from memory and disk, and remove its subscriptions from the matchers."""
        durable = session.as_durable
        if session.residence.is_arriving:
            self._leavers.session_ended(session, "ended")
        self._unregistered.pop(durable.number, None)
        del self._table.sessions[durable.number]
        self._table.touched.pop(durable.number, None)
        self._tokens.release(session, everything=True)
        for initial in durable.reservations.serving.values():
            self._retained.searches.forget(durable.number, initial)
        self._replays.forget(session)
        self._rule_runner.forget(session)
        self._resident_sessions.end(durable)
        session.subscriptions.held.charge_to(None)
        self._table.recounted.add(durable.number)
        # At the gate, these removals would use up the limit that they share with those of ordinary sessions.
        self._journal.then(partial(self._stop_matching, session))

    def _stop_matching(self, session: Session) -> None:
        self._client_names.end(session.key)
        self._changes.close_all(session)

    def settle(self, session: Session, frame: frames.Settle) -> None:
        """Apply a Settle frame, which lists the notifications acknowledged, passed to the application, or refused.

        Raises:
            Refusal: The frame is malformed, or the session is not durable.
        """
        durable = session.durable
        if durable is None:
            raise Refusal("malformed", "Settle in a session that is not durable")
        packed = frame.acknowledged, frame.handed, frame.refused, frame.waiting, frame.delays_ms
        if any(len(column) % 8 for column in packed):
            raise Refusal("malformed", "the columns of Settle are not of uint64")
        acknowledged, handed, refused, waiting, delays_ms = (columns.unpack(columns.UINT64, one) for one in packed)
        if len(delays_ms) not in (0, len(refused)):
            raise Refusal("malformed", "Settle has another number of delays than of refusals")
        durable.make_exempt(waiting)
        now_ms = self._clock.now_ms
        # An MQTT client acknowledges each message by itself, where the SDK sends batches.
        if not (
            durable.settlement.reject(frame.rejected)
            and durable.acknowledge(acknowledged, can_wait=session.publications.is_mqtt)
            and durable.settlement.count_handed(handed)
            and durable.settlement.refuse(refused, durable.redelivered_for, now_ms, delays_ms)
        ):
            raise Refusal("malformed", "Settle names a position that was never sent")
        if durable.progress.delayed:
            durable.progress.record_delays(compress(refused, delays_ms), now_ms, self._clock.time_us // 1000)
            self._retrying[durable.number] = durable
        if not (handed or refused):  # an empty frame reports progress on other queues; reading alone is no progress
            durable.settlement.waited_ms = 0
        session.stalled_ms = None
        self._table.touched[durable.number] = session

    def set_aside(self, session: Session, frame: frames.SetAside) -> int:
        """Pause or resume subscriptions, and reply once that is on disk. Return the number of notifications moved.

        Raises:
            Refusal: The frame is malformed, or the session is not durable.
        """
        durable = session.durable
        if durable is None:
            raise Refusal("malformed", "SetAside in a session that is not durable")
        if len(frame.numbers) % 4 or len(frame.kept) % 8:
            raise Refusal("malformed", "the columns of SetAside are not of uint32 and uint64")
        numbers = columns.unpack(columns.UINT32, frame.numbers)
        if any(number in durable.reservations.serving for number in numbers):
            reason = "one of the subscriptions is still being given what is valid"
            self._out.write(session, frames.Refused(frame.request, "serving", reason, None, None))
            return 0
        resumed = sorted(durable.paused.numbers - set(numbers))
        moved = durable.set_aside(numbers, frozenset(columns.unpack(columns.UINT64, frame.kept)))
        self._rule_runner.send_failures(session, resumed)
        self._out.write_when_stored(session, frames.Done(frame.request))
        self._table.touched[durable.number] = session
        return moved

    def mark_registered(self) -> None:
        """Mark the restored sessions' subscriptions as already sent to the matchers.

        A recovery sends all subscriptions itself, so `register` must not send them again.
        """
        self._unregistered = {}

    def publish_wills(self) -> None:
        """Publish the MQTT will messages that are due. During a recovery they stay on disk."""
        if not self._membership.recovering:
            for durable in self.deadlines:
                if not (durable.awaits_return and self._client_departure.is_closed):  # its client cannot log in here
                    self._wills.publish_if_due(self._table.sessions[durable.number])

    def tick(self) -> None:
        self._journal.tick(is_busy=self._clock.is_busy)
        for number, durable in list(self._retrying.items()):
            durable.settlement.retry_due(self._clock.now_ms)
            if not durable.progress.delayed:
                del self._retrying[number]
        for number, session in list(self._table.stalled.items()):
            # A waiting write stalls these clients' windows, so they must not be disconnected as slow consumers.
            if self._journal.waits_for and session.durable is not None:
                session.stalled_ms = None
            if session.stalled_ms is None:
                del self._table.stalled[number]
        self._expire()

    def deadline_ms(self) -> Deadline:
        return min(soon_if(self._retrying or self._table.stalled), self.deadlines.deadline_ms())

    def _expire(self) -> None:
        """End the sessions that have been disconnected for too long, and those whose user was removed."""
        if self._membership.view is None or self._unregistered:
            return  # the matchers must have a session's subscriptions until its end is stored
        if self._journal.waits_for:
            return  # the output gate would stay closed for the rest of the outage, and hold up recoveries
        for durable in self.deadlines.expired(self._clock.now_ms, self._gate):
            cause: Deletion = "removed" if durable.has_lost_owner(self._gate) else "expired"
            if cause == "removed" or not (durable.awaits_return and self._wills.holds.is_fleet_returning):
                self.end(self._table.sessions[durable.number], cause)


def _has_to_be_notified(durable: DurableSession) -> bool:
    """Return whether a session's reader may return, and has no other way to learn of the session's deletion."""
    if durable.mqtt is not None or durable.client_id.startswith(PUBLISHER_PREFIX):  # MQTT has Session Present
        return False
    partitions = filter(None, (one.policy.partition for one in durable.subscriptions.values()))
    return all(one.durable for one in partitions)
