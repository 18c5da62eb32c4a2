"""Continues the MQTT connections that other connection points have released (`migration/release.py`).

A connection waits here until its session is here too. A persistent session arrives by itself
(`migration/session_receiver.py`). A clean one is opened in advance, on a *stand-in*: a connection record without a
socket. A socket that is passed during its login, because its session is here, just continues the login.

If the session does not come, or the client has connected again meanwhile, the connection is closed and its will held.
So is a socket that returns because it could not be passed, unless the client has closed it meanwhile.
"""

from collections.abc import Callable
from functools import partial

import msgspec

from cluster.connection_point.endpoints.mqtt_clients import MovedConnection, MqttEndpoint
from cluster.connection_point.endpoints.turns import Turns
from cluster.connection_point.migration.handover import STEP_MS
from cluster.connection_point.migration.memory_cargo import CleanSession, OfferedSession
from cluster.connection_point.parts import Parts
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.routing.shared_groups import shared_numbers
from cluster.connection_point.state.arrival import Arrival
from cluster.connection_point.state.endpoint import ClientEndpoint
from cluster.connection_point.state.records import Connection, Refusal
from cluster.messages.handover import AboutHandover, CancelMove, CancelSocket, Ending, MqttOffer, Word
from cluster.wire.frames import Done, Refused, ServerFrame

BUFFERED_BYTES = 256 << 20
"""The notifications that all stand-ins together may buffer. Beyond that, moves are cancelled."""
REMEMBERED_BYTES = 64 << 20
"""How much of the arrived queues is remembered, to find the messages that the next sessions bring too."""


class _ArrivedPayloads:
    """Lets the queues of clean sessions share equal payloads, as they did at the donor. Each socket brings a copy."""

    def __init__(self) -> None:
        self._payloads: dict[bytes, bytes] = {}
        self._bytes = 0

    def share(self, chunk: Chunk) -> Chunk:
        if (payload := self._payloads.get(chunk.payload)) is not None:
            return msgspec.structs.replace(chunk, payload=payload)
        if self._bytes > REMEMBERED_BYTES:
            self._payloads, self._bytes = {}, 0
        self._payloads[chunk.payload] = chunk.payload
        self._bytes += chunk.size
        return chunk


class _StandIn(ClientEndpoint):
    """The endpoint of a clean session whose socket has not arrived."""

    def __init__(self, unanswered: int, payloads: _ArrivedPayloads) -> None:
        self.payloads = payloads  # one object for all stand-ins, so that it ends with the last of them
        self.unanswered = unanswered  # the subscriptions that the matchers have yet to confirm
        self.has_failed = False  # a subscription was refused, or the connection was closed
        self.reply = ""  # the latest to the donor

    def send(self, frame: ServerFrame) -> None:
        self.unanswered -= isinstance(frame, Done)
        self.has_failed |= isinstance(frame, Refused)

    def close(self) -> None:
        self.has_failed = True


class ConnectionArrivals:
    """The receiving side of the moves of MQTT connections. The sending connection point is the *donor*.

    Args:
        waiting: The connections that have arrived, which `MqttClients` adds.
        new_number: Returns a number for a connection without a socket.
    """

    def __init__(
        self, parts: Parts, turns: Turns, waiting: dict[MqttEndpoint, MovedConnection], new_number: Callable[[], int]
    ) -> None:
        self._parts = parts
        self._table = parts.table
        self._turns = turns
        self._waiting = waiting
        self._new_number = new_number
        self.stand_ins: dict[tuple[int, int], tuple[Connection, _StandIn]] = {}
        """By the donor's slot and its number for the move."""
        self._is_read: dict[MqttEndpoint, bool] = {}  # for each socket that has returned
        parts.channel.on_restart.append(self._donor_restarted)

    def offered(self, donor: int, handover: int, message: MqttOffer) -> None:
        """Open the session that a donor offers."""
        parts, key = self._parts, (donor, handover)
        offer = msgspec.msgpack.decode(message.session, type=OfferedSession)
        arrival = Arrival(base=parts.memory_receiver.take_base(donor, handover))
        payloads = next((other.payloads for _, other in self.stand_ins.values()), _ArrivedPayloads())
        stand_in, hello = _StandIn(len(offer.subscriptions), payloads), offer.login.hello
        connection = parts.connections.new(self._new_number(), stand_in)
        connection.is_mqtt = connection.is_translated = connection.is_relocating = True
        connection.client_id = hello.client_id
        self.stand_ins[key] = connection, stand_in
        if parts.login.is_closed or not parts.availability.may_serve or hello.client_id in self._table.by_client_id:
            self._close(key)
            return
        try:
            offer.login.apply(connection, parts.gate, parts.clock)
        except Refusal:
            self._close(key)
            return
        parts.connections.add(connection)
        session = parts.login.attach(connection, hello)
        session.greeting = False, []  # nothing is sent to a session whose Welcome is pending
        session.expect_move(arrival, *key)
        self._turns.submit(connection, offer.subscriptions)

    def cancelled(self, donor: int, message: CancelMove) -> None:
        self._close((donor, message.handover))

    def _close(self, key: tuple[int, int]) -> None:
        if key in self.stand_ins:
            self._answer(key, "refused")
            connection, _ = self.stand_ins.pop(key)
            if connection.session is not None:
                self._parts.connections.remove(connection)

    def _answer(self, key: tuple[int, int], word: Word) -> None:
        (donor, handover), (connection, stand_in) = key, self.stand_ins[key]
        if stand_in.reply != word:
            stand_in.reply = word
            self._parts.channel.send(donor, AboutHandover(handover, connection.client_id, word))

    def _donor_restarted(self, slot: int) -> None:
        for key in [(donor, number) for donor, number in self.stand_ins if donor == slot]:
            connection, _ = self.stand_ins.pop(key)  # the new process has its own numbers, and gets no reply
            if connection.session is not None:
                self._parts.connections.remove(connection)

    def step(self) -> None:
        """Join the waiting connections to their sessions, and answer the donors."""
        parts = self._parts
        for endpoint, arrival in list(self._waiting.items()) if parts.availability.may_serve else ():
            if arrival.slot != parts.membership.slot:
                self._read_returned(endpoint)
                if not self._is_read[endpoint]:
                    continue
                del self._is_read[endpoint]
                self._report_return(endpoint, arrival)
            try:
                if endpoint.connection.number in self._table.connections and not self._join(endpoint, arrival):
                    continue
            except Refusal as refusal:
                parts.connections.refuse(endpoint.connection, refusal.bye)
            del self._waiting[endpoint]
        self._review_stand_ins()

    def _read_returned(self, endpoint: MqttEndpoint) -> None:
        """Start reading a returned socket to its end. What it has received on its way decides about the will."""
        if endpoint not in self._is_read:
            self._is_read[endpoint] = not endpoint.mqtt.login.is_in
            if not self._is_read[endpoint]:
                endpoint.after_reading(partial(self._is_read.__setitem__, endpoint, True))

    def _report_return(self, endpoint: MqttEndpoint, arrival: MovedConnection) -> None:
        """End the receiver's wait for a socket that could not be passed. Logins and further moves wait behind it."""
        if arrival.session:
            handover = msgspec.msgpack.decode(arrival.session, type=CleanSession).handover
            self._parts.channel.send(arrival.slot, CancelMove(handover, arrival.login.hello.client_id))
        elif endpoint.mqtt.login.is_in:
            ending: Ending = "lost" if endpoint.is_ending else "by the broker"
            endpoint.mqtt.skip_to_disconnect()
            if endpoint.mqtt.login.has_said_goodbye:
                ending = "goodbye"
            self._parts.channel.send(arrival.slot, CancelSocket(arrival.login.hello.client_id, ending))

    def _review_stand_ins(self) -> None:
        """Answer the offers. A socket may be on its way, so a stand-in is closed only at twice the usual limits."""
        buffered = 0
        for key, (connection, stand_in) in list(self.stand_ins.items()):
            if connection.session is not None and connection.session.arrival is not None:
                buffered += connection.session.arrival.size
            is_late = self._parts.clock.now_ms - connection.since_ms > 2 * STEP_MS
            if stand_in.has_failed or is_late or buffered > 2 * BUFFERED_BYTES:
                self._close(key)
            elif buffered > BUFFERED_BYTES:
                self._answer(key, "refused")  # the donor cancels the move, unless the socket is on its way
            elif not stand_in.unanswered and not stand_in.reply:
                self._answer(key, "held")

    def _join(self, endpoint: MqttEndpoint, arrival: MovedConnection) -> bool:
        """Continue or close a connection. Return False if it must wait. Raises Refusal."""
        parts, connection, hello = self._parts, endpoint.connection, arrival.login.hello
        login, durable = endpoint.mqtt.login, parts.resident_sessions.find(hello.client_id)
        is_expected = arrival.slot == parts.membership.slot and parts.clock.now_ms - connection.since_ms <= STEP_MS
        if login.is_in and hello.durable and is_expected and (durable is None or durable.residence.is_cut):
            return False  # the persistent session has not arrived yet
        if login.is_in and durable is not None:  # also if the connection is refused
            durable.residence.socket_settled()
        arrival.login.apply(connection, parts.gate, parts.clock)
        if not login.is_in:  # the socket was passed during its login
            parts.login.enter(connection, hello)
        elif not is_expected or parts.login.stops:
            parts.release.disconnect(connection)
        elif not hello.durable:
            self._join_clean(endpoint, msgspec.msgpack.decode(arrival.session, type=CleanSession))
        elif durable is None or durable.instance != hello.instance or hello.client_id in self._table.by_client_id:
            raise Refusal("taken_over", f"client id {hello.client_id!r} has connected again")
        else:
            connection.is_relocating = True
            session = parts.login.attach(connection, msgspec.structs.replace(hello, session=durable.name))
            connection.is_relocating, session.ends_with_connection = False, login.goodbye().end_session
        return True

    def _join_clean(self, endpoint: MqttEndpoint, state: CleanSession) -> None:
        """Move a clean session from its stand-in to the connection that has arrived, and queue its notifications."""
        parts, connection, key = self._parts, endpoint.connection, (state.donor, state.handover)
        former, _ = self.stand_ins.get(key, (None, None))
        session = None if former is None else former.session
        if former is None or session is None or session.arrival is None or session.client_id != connection.client_id:
            parts.release.disconnect(connection)
            return
        connection.session, connection.counted_user = session, former.counted_user
        former.session, former.counted_user = None, ""  # so that removing the stand-in does not end the session
        session.connection, session.greeting = connection.number, None
        parts.connections.remove(former)
        parts.connections.traces.attach(connection)
        _, stand_in = self.stand_ins.pop(key)
        taken = partial(parts.channel.send, state.donor, AboutHandover(state.handover, session.client_id, "taken"))
        if state.will is None:
            taken()
        else:
            parts.wills.arrive(connection, session, state.will, taken)
        parts.sessions.welcome(session, False, [])
        for chunk in filter(len, state.unsent):
            session.outbox.push(stand_in.payloads.share(chunk))
        if session.guard is not None:  # the permission has changed during the move
            session.outbox.sift(session.guard.admitted)
        parts.memory_receiver.take_over(session, state.cut, shared_numbers(session))
