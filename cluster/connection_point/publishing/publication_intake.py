"""Accepts a client's publications, forwards them in order to its access point, and acknowledges them.

Publications are forwarded without being decoded, buffered until they are acknowledged, and resent after a recovery. The
client's window bounds its buffer, and a pool bounds the total. A publication with `valid_for` is on disk before it
is forwarded (`unstored.py`). A *run* is the header of consecutive publications that travel together. A sequence is
*acknowledged* by an exit point, then *reported* to the client, and *settled* once the client will not resend it.

A split message (`wire/split.py`) arrives as one publication, and is forwarded as one run of its readings. It needs
credit only for the first of them, or a window smaller than the message would never admit it. A role accepts or refuses
it as a whole.

No application waits for the acknowledgement of a publication with `ack="none"` or QoS 0, unless it is rejected or has
`valid_for`. Such acknowledgements only return credit, so they are deferred and sent in one frame:

* to an SDK client on the next Tick (50 ms), or earlier if it is running out of credit. If the connection drops first,
  the client resends the publications and the cluster deduplicates them.
* to an MQTT client after REPORT_EVERY publications, or when it has used half of its window. A device's PUBACKs do not
  renew its credit more often either.
"""

import struct
from bisect import insort
from collections import deque
from collections.abc import Iterable
from functools import partial

from msgspec.structs import replace

from cluster.conditions.runner import PublishResults
from cluster.config import Config
from cluster.config.ngsi import RECORD_KEY_PREFIX, SERVER_CLIENT_ID
from cluster.connection_point.journal import Journal
from cluster.connection_point.publishing.originals import sender_of, split_message_of
from cluster.connection_point.publishing.outcomes import OutcomeCounters
from cluster.connection_point.publishing.publisher_credit import PublisherCredit
from cluster.connection_point.publishing.unmarked import with_marks
from cluster.connection_point.publishing.unstored import UnstoredPublications
from cluster.connection_point.queue.recent import Recent
from cluster.connection_point.retained.in_flight import RecentValues
from cluster.connection_point.retained.replacing import Permits
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.retained.uplink_marks import UplinkMarks
from cluster.connection_point.routing.forwarder import Forwarder, Taken
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.publish_permissions import REFUSED, RefusedPublications
from cluster.connection_point.state.records import Refusal, Session
from cluster.connection_point.state.table import ClientTable
from cluster.errors import NotPermittedError
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import Acknowledge, Peer, Run, SendClients
from cluster.messages.ids import SESSION_MASK
from cluster.messages.retained import KeyHolder
from cluster.mqtt.payloads import PayloadReader
from cluster.payloads.decoded import READINGS_MAX
from cluster.rules import summary
from cluster.users.imitations import Imitations, may_imitate
from cluster.users.names import owner_of
from cluster.users.publishing_rights import decode_values
from cluster.wire import columns, frames
from cluster.wire.frames import KEY_BYTES, UNTIL_UNPUBLISHED
from cluster.wire.results import KEY_PREFIX, publisher_of
from cluster.wire.split import is_split, publications_of, reading_count

NO_CONNECTION = 1 << 62
"""A connection number that is never used, for requests whose reply is discarded."""
_NOT_SPLIT = "the readings exceed the user's rate limit, and the cluster's payload rules do not split them; send fewer"
REPORT_EVERY = 64
"""The number of publications after which an MQTT client's credit is renewed.

Renewals are staggered between clients, so devices that started together are not all renewed at once.
"""
TIMED_MAX = 4096
"""The most acknowledgements per round whose latency is measured."""

_pack_length = struct.Struct("<I").pack

_Entry = tuple[tuple[int, int, list[tuple[int, str]]], tuple[int, int, int]]
"""((publisher key, last sequence, rejections with reasons), counts of (matched, rejected, duplicate) publications)."""


class PublicationIntake:
    """Handles Publish frames and the exit points' acknowledgements."""

    def __init__(
        self,
        config: Config,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        counters: Counters,
        recent: Recent,
        journal: Journal,
        retained: RetainedService,
        forwarder: Forwarder,
        payloads: PayloadReader,
        imitations: Imitations,
    ) -> None:
        self._imitations = imitations
        self._payloads = payloads
        self._limits = config.client_limits
        self._flow = config.flow
        self._uplink_marks = UplinkMarks(config)
        self._stores = config.output.path is not None
        self._clock = clock
        self._membership = membership
        self._table = table
        self._out = out
        self._counters = counters
        self._recent = recent
        self._forwarder = forwarder
        # The latest journal batch, and the latest claim on a replacing key, that any acknowledgement has waited for.
        self._awaited_batch = self._awaited_claim = 0
        self._recoveries = 0
        """How many recoveries have resent the unacknowledged publications."""
        self._retained = retained
        self.unstored = UnstoredPublications(clock, journal, retained.replacing, forwarder)
        self.credit = PublisherCredit(config, clock, membership, table, counters)
        self.outcomes = OutcomeCounters(self._counters)
        self.acknowledged_us: deque[int] = deque(maxlen=TIMED_MAX)
        """The arrival times of the MQTT messages that were just acknowledged. `metrics/waits.py` drains it."""
        self._deferred: dict[int, Session] = {}
        """Sessions, by key, whose acknowledgements are sent on the next Tick."""
        self._registered: dict[int, Session] = {}
        """The sessions that `table.sessions` does not list under their publisher number. See `register`."""

    def validate(self, session: Session, frame: frames.Publish) -> None:
        """Check that a client's frame is well-formed. Raises Refusal."""
        count = len(frame.lengths) // 4
        size = len(frame.payload)
        if len(frame.lengths) % 4 or count == 0:
            raise Refusal("malformed", "Publish.lengths is not a column of uint32, or empty")
        if count > self._limits.publications_per_frame:
            raise Refusal(
                "too_large",
                f"{count} publications in a frame, the limit is {self._limits.publications_per_frame}",
            )
        if sum(columns.unpack(columns.UINT32, frame.lengths)) != size:
            raise Refusal("malformed", "Publish.lengths and Publish.payload do not fit")
        stored = frame.acknowledge == frames.ACKNOWLEDGE_STORED
        if not stored and frame.acknowledge not in (frames.ACKNOWLEDGE_NONE, frames.ACKNOWLEDGE_MATCHED):
            _check_summaries(session, frame)
        if stored and not self._stores:
            raise Refusal("malformed", "acknowledge level stored: this cluster has no matched output (output.path)")
        if not 0 <= frame.time_us < 1 << 62:
            raise Refusal("malformed", f"published at {frame.time_us} us")
        if not 0 <= frame.valid_for_ms <= UNTIL_UNPUBLISHED:
            raise Refusal("malformed", f"publications valid for {frame.valid_for_ms} ms")
        if frame.keys:
            if len(frame.keys) != count or not frame.valid_for_ms:
                raise Refusal("malformed", "Publish.keys does not fit the publications, or they are not valid")
            if any(len(key.encode()) > KEY_BYTES for key in frame.keys):
                raise Refusal("too_large", f"a replacing key of more than {KEY_BYTES} bytes")
            if not session.is_condition and any(key.startswith(KEY_PREFIX) for key in frame.keys):
                raise Refusal("malformed", "a replacing key that belongs to a condition")

    def publish(self, session: Session, frame: frames.Publish, now_us: int, original: bytes = b"") -> None:
        """Accept the publications of a well-formed frame. Raises Refusal for a wrong sequence or exceeded credit.

        Args:
            original: The message of the Original frame that preceded this frame, if any.
        """
        publications, first = session.publications, frame.first_sequence
        lengths, payload = frame.lengths, frame.payload
        count, size = len(lengths) // 4, len(payload)  # each length is a uint32
        # A connection's first frame may start at any sequence. In a later frame, `_start` refuses the mismatch.
        if first != publications.next_sequence:
            self._start(session, first)
        # `credited` is the last sequence that must be within the client's credit. For a split message it is the first
        # reading.
        credited = first + count - 1
        split, has_no_credit = b"", False  # `split` is the whole split message, if the frame is one
        # A split message arrives in one of two forms. From MQTT, it is a single publication. From other clients, it is
        # the readings, preceded by an Original that must split into exactly those readings.
        if count == 1 and publications.is_mqtt and is_split(payload):
            count, split = reading_count(payload), payload
        elif original and count <= READINGS_MAX:
            sender = sender_of(session.permission, forwards=self._forwards(session))
            split = split_message_of(frame, original, self._payloads, session.permission.user, self._limits, sender)
            if (budget := publications.budget) is not None:
                budget.publish(0, max(len(split) - size, 0), self._clock.now_ms)  # `charge` adds `size`
                # Only a real split message may overshoot a rate limit. A client cannot know, so it is not cut off.
                # A gateway or link has already acknowledged its readings, so it pays by waiting afterwards instead.
                has_no_credit = not split and credited > publications.credit_upto and not self._forwards(session)
            credited = first
        last = first + count - 1
        self.credit.charge(session, credited, count, size)
        publications.next_sequence = last + 1
        # Later layers have shortcuts for an MQTT message whose publisher has nothing else in flight. They may also
        # delay its acknowledgement, but only if the client has the credit to publish again meanwhile.
        can_wait = is_single_reading = False
        if frame.acknowledge or frame.valid_for_ms:
            publications.awaited = last
        elif publications.is_mqtt and credited == first and not publications.unacknowledged:
            has_bytes = publications.unreported_bytes + size < publications.granted_window_bytes
            can_wait, is_single_reading = has_bytes and last < publications.credit_upto, not split
        # A client never resends more publications than its window holds.
        oldest, settled = credited - self._flow.publish_window, first - 1 if is_single_reading else publications.settled
        run = Run(
            publisher_of(session.client_id),
            session.instance,
            publications.key,  # client
            first,  # first_sequence
            count,
            now_us,  # time_us
            frame.acknowledge == frames.ACKNOWLEDGE_STORED,  # stored
            frame.time_us,  # published_us
            settled if settled > oldest else oldest,  # settled
            can_wait,
            is_single_reading,
            publications.home,
        )
        if frame.acknowledge == frames.ACKNOWLEDGE_SUMMARIES:
            run = replace(run, has_summaries=True)
        self._recent.accepted.append(run)
        if not (publications.is_mqtt or split) and self._forwards(session):
            lengths, payload = with_marks(lengths, payload, self._payloads, session.permission.user, self._limits)
        # A refused publication is replaced by a placeholder instead of being removed. The sequence thus has no gap, and
        # the refusal reaches the client in order, as a rejection by the matchers.
        if split:
            split, lengths, payload = self._authorize_split(session, run, split, lengths, payload)
            run = replace(run, split=split) if split and split is not REFUSED else run
        elif has_no_credit:
            lengths, payload = self._refuse_all(session, run, _NOT_SPLIT)
        elif session.permission.must_check(payload) or may_imitate(payload, session.client_id):
            lengths, payload = self.authorized(session, first, lengths, payload)
        # `size` is still that of the client's payload, because the acknowledgement must return the credit that was
        # taken.
        taken = (run, lengths, payload, size)
        if frame.valid_for_ms and not publications.is_mqtt and self._uplink_marks.apply_to(session.client_id):
            taken = (run, *self._with_uplink_marks(session, frame, lengths, payload), size)
        publications.unacknowledged.append(taken)
        self._counters["accepted"] += count
        self._counters["mqtt_messages"] += publications.is_mqtt
        session.traffic.published += count
        # A split message is retained whole, under the sequence of its last reading.
        if frame.valid_for_ms and split:
            self._retain(
                session, replace(frame, first_sequence=last, keys=frame.keys[:1]), [split], now_us, is_whole=True
            )
        elif frame.valid_for_ms:
            self._retain(session, frame, columns.cut(payload, columns.unpack(columns.UINT32, lengths)), now_us)
        if publications.awaited_batch or publications.awaited_claim or self.unstored.held:
            self.unstored.forward(session, taken)
        else:
            self._forwarder.publish(session.access_point, taken)
        if self.credit.time(session, publications.unacknowledged[0][0], is_acknowledged=False):
            self._report(session, [], [])

    def _forwards(self, session: Session) -> bool:
        connection = self._table.connection_of(session)
        return connection is not None and connection.forwards

    def authorized(self, session: Session, first: int, lengths: bytes, payload: bytes) -> tuple[bytes, bytes]:
        """Return the lengths and payload of publications after applying the user's role to them."""
        published = partial(self.published, session)
        lengths, payload, refused = session.publications.refused.authorize(published, first, lengths, payload)
        self._counters["refused_publish"] += refused
        return lengths, payload

    def _authorize_split(
        self, session: Session, run: Run, message: bytes, lengths: bytes, payload: bytes
    ) -> tuple[bytes, bytes, bytes]:
        """Apply the user's role to a split message. Return it or REFUSED, and its readings' lengths and payload.

        The message is empty if the readings in the frame's `lengths` and `payload` are published separately instead.
        """
        try:
            message = session.permission.published(message, self._payloads, is_mqtt=True)
        except NotPermittedError as error:
            if session.publications.is_mqtt:
                return REFUSED, *self._refuse_all(session, run, str(error))
            return b"", *self.authorized(session, run.first_sequence, lengths, payload)  # HTTP reports each refusal
        message = self._imitations.renamed_split(message, session.client_id, session.permission)
        pieces = publications_of(message, self._limits.string_bytes)
        return message, columns.pack(columns.UINT32, map(len, pieces)), b"".join(pieces)

    def _refuse_all(self, session: Session, run: Run, reason: str) -> tuple[bytes, bytes]:
        """Refuse a run's publications, and return the lengths and payload that take their place."""
        sequences = range(run.first_sequence, run.last_sequence + 1)
        session.publications.refused.reasons.update(dict.fromkeys(sequences, reason))
        self._counters["refused_publish"] += run.count
        return _pack_length(len(REFUSED)) * run.count, REFUSED * run.count

    def _with_uplink_marks(
        self, session: Session, frame: frames.Publish, lengths: bytes, payload: bytes
    ) -> tuple[bytes, bytes]:
        """Return the lengths and payload of retained messages with the marks that an uplink needs."""
        pieces = columns.cut(payload, columns.unpack(columns.UINT32, lengths))
        keys = [session.permission.replacing_key(key, is_mqtt=False) for key in frame.keys] or [""] * len(pieces)
        pieces = [
            self._uplink_marks.marked(piece, for_ms, key)
            for piece, key, for_ms in zip(pieces, keys, _times_to_live_ms(frame, len(pieces)), strict=True)
        ]
        return columns.pack(columns.UINT32, map(len, pieces)), b"".join(pieces)

    def retain_readings(self, readings: list[tuple[Session, Taken, str]]) -> None:
        """Retain accepted single readings (`single_readings.py`) under these keys, and forward them once stored."""
        for session, taken, key in readings:
            run, lengths, payload, _ = taken
            frame = frames.Publish(
                run.first_sequence, frames.ACKNOWLEDGE_NONE, lengths, payload, UNTIL_UNPUBLISHED, 0, [key]
            )
            self._retain(session, frame, [payload], run.time_us)
            self.unstored.forward(session, taken)

    def _retain(
        self, session: Session, frame: frames.Publish, payloads: list[bytes], now_us: int, *, is_whole: bool = False
    ) -> None:
        """Retain a frame's publications for later subscribers.

        Args:
            payloads: The publications, with the user's role applied to them.
            is_whole: Whether they are one split message.
        """
        publications, permission, keys = session.publications, session.permission, frame.keys
        if not permission.unrestricted_publish:
            keys = [permission.replacing_key(key, is_mqtt=publications.is_mqtt) for key in keys]
        publications.kept_any = True
        run = publications.unacknowledged[-1][0]  # the run that `publish` has just appended
        # An SDK client also retransmits what was acknowledged, if the acknowledgement has not reached it.
        settled = publications.acknowledged if publications.is_mqtt else run.settled
        publications.recent_values = publications.recent_values or RecentValues()
        older = publications.recent_values.add(keys, run.first_sequence, run.count if is_whole else 1, settled)
        not_kept = self._retained.keep(
            publisher_of(session.client_id),
            session.instance,
            frame.first_sequence,
            now_us,
            payloads,
            frame.times_to_live_ms if type(frame) is PublishResults else frame.valid_for_ms,
            keys,
            _replace_check(session, keys),
            partial(_record_not_retained, session, session.instance),
            permission.limits.valid_publications,
            login=permission.user,
            is_mqtt=publications.is_mqtt or is_whole,
            older=older,
            connection=session.connection,
            is_single_reading=run.is_single_reading,
        )
        publications.not_kept += not_kept
        publications.awaited_batch = self._awaited_batch = self._retained.last_batch
        self._counters["refused_valid"] += len(not_kept) if permission.user else 0
        if keys:
            publications.awaited_claim = self._awaited_claim = self._retained.replacing.last
            if not self._membership.recovering:  # else `send_unacknowledged` sends and tracks them
                self._delay_retained_searches(session, frame.first_sequence, len(payloads))

    def _delay_retained_searches(self, session: Session, first: int, count: int) -> None:
        """Make searches for retained messages wait until these sequences have been delivered."""
        origin = publisher_of(session.client_id), session.instance
        self._retained.in_flight.add(session.publications.key, origin, first, first + count - 1, self._retained.now_ms)

    def _start(self, session: Session, first: int) -> None:
        """Set the sequence with which a connection starts. Raises Refusal if the connection has already published."""
        publications = session.publications
        if publications.next_sequence is not None:
            raise Refusal("malformed", f"sequence {first} where {publications.next_sequence} was due")
        if not 1 <= first < 1 << 62:
            raise Refusal("malformed", f"a first sequence of {first}")
        publications.next_sequence = first
        publications.acknowledged = publications.settled = publications.reported = first - 1
        publications.awaited = 0
        self.credit.start_at(session, first)

    def published(self, session: Session, publication: bytes) -> bytes:
        """Return a publication with the user's role applied to it. Raises NotPermittedError."""
        permission = session.permission
        publication = permission.published(publication, self._payloads, is_mqtt=session.publications.is_mqtt)
        return self._imitations.renamed(publication, session.client_id, permission)

    def unpublish_key(self, session: Session, connection: int, request: int, key: str) -> None:
        """Withdraw the retained message stored under `key`, if the user is allowed to. Reply to `connection`."""
        permits = _replace_check(session, [key])
        scoped_key = session.permission.replacing_key(key, is_mqtt=session.publications.is_mqtt)
        if scoped_key != key and permits is not None:
            # The user may have published under the unprefixed key with an earlier role. Without a topic, the role
            # cannot show whose publication that is: every gateway may publish such readings.
            self._retained.unpublish_key(NO_CONNECTION, 0, key, lambda one: permits(one) and _may_own(session, one))
        is_mqtt = session.publications.is_mqtt
        self._retained.unpublish_key(connection, request, scoped_key, permits, is_mqtt=is_mqtt, by=session.client_id)
        if is_mqtt:  # the empty message follows
            session.publications.awaited_claim = self._awaited_claim = self._retained.replacing.last

    def acknowledge(self, message: Acknowledge) -> None:
        """Process an exit point's acknowledgements of publications.

        For a retained message, the acknowledgement is deferred until the publication is on disk.
        """
        self._acknowledge(zip(message.acknowledgements, message.outcomes, strict=True), is_saved=False)

    def _acknowledge(self, entries: Iterable[_Entry], *, is_saved: bool) -> None:
        """Release the acknowledged publications, count their outcomes, and report them to clients that need it.

        The loop runs once for each device reading, so it avoids calls in the usual case.
        """
        sessions, connections, credit = self._table.sessions, self._table.connections, self.credit
        total = accepted = matched = 0
        pubacks: dict[int, bytes] = {}  # by connection
        for (client, upto, rejected), outcome in entries:
            session = sessions.get(client & SESSION_MASK) or self._registered.get(client & SESSION_MASK)
            if session is None or (publishing := session.publications).key != client:
                # The publisher has gone. Keep the order with its acknowledgements that still wait for the disk.
                count_late = partial(self.outcomes.record_orphaned, client, upto, outcome)
                if is_saved:
                    count_late()
                else:
                    self._retained.in_flight.delivered(client, upto)
                    self._retained.when(self._awaited_batch, self._awaited_claim, count_late)
                continue
            assert upto < (publishing.next_sequence or 0), (
                f"{session.client_id}: {upto} is acknowledged but not published"
            )
            count = upto - publishing.acknowledged
            if count <= 0:
                continue  # a duplicate after a recovery
            # Acknowledgements are cumulative. Once a client has retained anything, each of them must therefore wait
            # behind its disk writes. If any is pending, this method is called again with `is_saved` set.
            if publishing.kept_any and not is_saved and not self._settle_retained(session, upto, rejected):
                saved = partial(self._saved, ((client, upto, rejected), outcome), self._recoveries)
                self._retained.when(publishing.awaited_batch, publishing.awaited_claim, saved)
                continue
            publishing.acknowledged = upto
            total += count
            hits, refused, repeated = outcome
            # The usual outcome is summed locally, and recorded once after the loop.
            if refused or repeated:
                self.outcomes.record(count, outcome)
            else:
                accepted += count
                matched += hits if hits < count else count
            if refused or publishing.standing != credit.standing_max or not publishing.is_mqtt:
                credit.acknowledged(session, count, refused)
            unacknowledged = publishing.unacknowledged
            # A publisher with one message in flight cannot send less.
            is_timed = publishing.is_late or count > 1 or len(unacknowledged) > 1
            is_renewed = is_timed and credit.time(session, unacknowledged[0][0], is_acknowledged=True)
            # A run is resent whole after a recovery, so it stays buffered until its last publication is acknowledged.
            while unacknowledged and (run := unacknowledged[0][0]).first_sequence + run.count <= upto + 1:
                size = unacknowledged.pop(0)[3]  # the payload size that was charged to the credit
                publishing.flight_bytes -= size
                publishing.unreported_bytes += size
                credit.pool_bytes -= size
                if publishing.awaited > publishing.reported and publishing.is_mqtt:
                    self.acknowledged_us.append(run.time_us)
            # Failures, and acknowledgements that an application waits for, are reported at once. Any other report only
            # returns credit, and is put off for as long as the module's docstring describes.
            is_not_kept = publishing.kept_any and publishing.not_kept and publishing.not_kept[0][0] <= upto
            if rejected or is_not_kept or publishing.refused.reasons:
                self._report_failures(session, rejected)
            elif is_renewed:
                self._report(session, [], [])
            elif publishing.is_mqtt:
                if (
                    # Adding the client's number staggers the renewals of devices that publish in step.
                    not (upto + client) % REPORT_EVERY
                    or 2 * (publishing.credit_upto - upto) <= publishing.granted_window
                    or 2 * (publishing.unreported_bytes + publishing.flight_bytes) >= publishing.granted_window_bytes
                ):
                    self._report(session, [], [])
                elif publishing.awaited > publishing.reported:
                    connection = connections.get(session.connection)  # type: ignore[arg-type]
                    if connection is not None and (puback := connection.endpoint.puback(upto)):
                        pubacks[connection.number], publishing.reported = puback, upto
                    else:
                        self._report(session, [], [])
            elif publishing.awaited <= publishing.reported and credit.can_delay_renewal(session):
                self._deferred[session.key] = session
            else:
                self._report(session, [], [])
        if pubacks:
            self._out.append(SendClients(pubacks))
        self._counters["acknowledged"] += total
        self.outcomes.record(accepted, (matched, 0, 0))

    def _settle_retained(self, session: Session, upto: int, rejected: list[tuple[int, str]]) -> bool:
        """Record that a client's retained messages are delivered. Return whether all their changes are on disk."""
        state = session.publications
        self._retained.in_flight.delivered(state.key, upto)
        if state.is_mqtt and upto + 1 == state.next_sequence:
            state.recent_values = None  # an idle device should cost no memory for it
        publisher, failed = publisher_of(session.client_id), [sequence for sequence, _ in rejected]
        batch = self._retained.settle(publisher, session.instance, state.acknowledged + 1, upto, failed)
        state.awaited_batch = max(state.awaited_batch, batch)
        self._awaited_batch = max(self._awaited_batch, batch)
        return self._retained.has_finished(state.awaited_batch, state.awaited_claim)

    def _saved(self, entry: _Entry, recoveries: int) -> None:
        """Apply a deferred acknowledgement, unless a recovery has resent its publications meanwhile.

        The resent copies get their own acknowledgement. Until then, they can still match a new subscription.
        """
        if recoveries == self._recoveries:
            self._acknowledge([entry], is_saved=True)

    def _report_failures(self, session: Session, rejected: list[tuple[int, str]]) -> None:
        """Send an acknowledgement that lists the publications that were rejected or could not be retained."""
        publications = session.publications
        rejected = publications.refused.with_reasons(rejected)
        publications.refused.release(publications.acknowledged)
        if session.durable is not None and (state := session.durable.mqtt) is not None and state.received:
            refused = publications.refused_receipts.union(sequence for sequence, _ in rejected)
            publications.refused_receipts = refused.intersection(one.sequence for one in state.received.values())
        self._counters["rejected"] += len(rejected)
        self._recent.rejected(publisher_of(session.client_id), rejected)
        not_kept = [(sequence, why) for sequence, why in publications.not_kept if sequence <= publications.acknowledged]
        del publications.not_kept[: len(not_kept)]
        self._report(session, rejected, not_kept)

    def _report(self, session: Session, rejected: list[tuple[int, str]], not_kept: list[tuple[int, str]]) -> None:
        publications = session.publications
        self._deferred.pop(session.key, None)
        publications.reported = publications.acknowledged
        publications.unreported_bytes = 0
        window, window_bytes = self.credit.renew(session)
        self._out.write(session, frames.Acknowledged(publications.reported, window, window_bytes, rejected, not_kept))

    def report_deferred(self, session: Session) -> None:
        """Send a session's deferred acknowledgements before its connection is closed."""
        if session.key in self._deferred:
            self._report(session, [], [])

    def report_acknowledged(self, session: Session) -> None:
        """Send all of a session's acknowledgements, including those that would only return credit."""
        if session.publications.acknowledged > session.publications.reported:
            self._report(session, [], [])

    def tick(self, elapsed_ms: int) -> None:
        """Send deferred acknowledgements, and new credit for throttled clients."""
        for session in [*self._deferred.values(), *self.credit.tick(elapsed_ms)]:
            self._report(session, [], [])

    def deadline_ms(self) -> Deadline:
        return min(soon_if(self._deferred), self.credit.deadline_ms())

    # Sessions -----------------------------------------------------------------------------------------------------

    def is_registered(self, number: int) -> bool:
        return number in self._registered

    def register(self, number: int, session: Session) -> None:
        """Register the publisher number of a durable or temporary session.

        A durable session gets a new number for each connection. A temporary one publishes for an absent client.
        """
        self._registered[number] = session

    def disconnected(self, session: Session) -> None:
        """Release a session's credit and deferred acknowledgements when its connection ends."""
        self._deferred.pop(session.key, None)
        self.outcomes.disconnected(session, recovering=self._membership.recovering)
        self.credit.disconnected(session)

    def end(self, session: Session) -> None:
        """Reset a durable session's publishing state. Its next connection publishes under a new number."""
        publications = session.publications
        del self._registered[publications.key & SESSION_MASK]
        self._deferred.pop(session.key, None)
        publications.next_sequence = publications.recent_values = None
        publications.unacknowledged.clear()
        publications.refused = RefusedPublications()
        # The next connection may get an Acknowledged frame for credit before it publishes, and that frame would carry
        # these sequences.
        publications.acknowledged = publications.settled = publications.awaited = 0
        publications.not_kept.clear()
        publications.flight_bytes = publications.unreported_bytes = 0
        publications.reported = publications.credit_upto = 0
        publications.granted_window = publications.granted_window_bytes = 0

    # Recovery -----------------------------------------------------------------------------------------------------

    def send_again(self) -> None:
        """Resend all unacknowledged publications after a recovery."""
        self._recoveries += 1
        self.send_unacknowledged(self._table.sessions.values())

    def send_unacknowledged(self, sessions: Iterable[Session]) -> None:
        counts: dict[Peer, int] = {}
        for session in sessions:
            access_point = session.access_point
            for taken in session.publications.unacknowledged:
                run, *_ = taken
                if session.publications.kept_any:
                    self._delay_retained_searches(session, run.first_sequence, run.count)
                self.unstored.forward(session, taken)
                counts[access_point] = counts.get(access_point, 0) + run.count
                self._counters["sent_again"] += run.count
                if counts[access_point] >= self._flow.batch_publications:
                    counts[access_point] = 0
                    self._forwarder.send(access_point)


def _replace_check(session: Session, keys: Iterable[str]) -> Permits | None:
    """Return a predicate for the retained messages that a client may replace, or None if it may replace all.

    A client may replace its own publications, and any that its current role would allow it to publish. Only the NGSI
    server may replace that server's records, because it would not notice the change.
    """
    client_id, permission = session.client_id, session.permission
    has_ngsi_key = client_id != SERVER_CLIENT_ID and any(key.startswith(RECORD_KEY_PREFIX) for key in keys)
    if permission.unrestricted_publish and not has_ngsi_key:
        return None
    return lambda holder: (
        holder.publisher == client_id
        or (holder.publisher != SERVER_CLIENT_ID and permission.may_replace(holder.payload))
    )


def _may_own(session: Session, holder: KeyHolder) -> bool:
    return owner_of(holder.publisher) == session.permission.user or "topic" in decode_values(holder.payload)


def _record_not_retained(session: Session, instance: int, sequence: int, reason: str) -> None:
    if session.instance == instance:  # else the client has restarted since it published
        insort(session.publications.not_kept, (sequence, f"not kept as valid: {reason}"))


def _times_to_live_ms(frame: frames.Publish, count: int) -> list[int]:
    return frame.times_to_live_ms if type(frame) is PublishResults else [frame.valid_for_ms] * count


def _check_summaries(session: Session, frame: frames.Publish) -> None:
    """Raise Refusal unless a frame has well-formed summaries from a gateway."""
    if frame.acknowledge != frames.ACKNOWLEDGE_SUMMARIES:
        raise Refusal("malformed", f"acknowledge level {frame.acknowledge}")
    if not session.permission.carries:
        raise Refusal("malformed", "summaries need a role with `carry: true`")
    if frame.valid_for_ms:
        raise Refusal("malformed", "summaries cannot be retained")
    if not all(map(summary.unpack, columns.cut(frame.payload, columns.unpack(columns.UINT32, frame.lengths)))):
        raise Refusal("malformed", "a publication at acknowledge level 3 is not a valid summary")
