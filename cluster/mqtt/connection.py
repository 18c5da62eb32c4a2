"""The state machine of one MQTT client. It translates between MQTT packets and the broker's native protocol frames.

    packet                    frame                           module
    CONNECT                   Hello                           `login.py`
    CONNACK                   Welcome, Bye
    PUBLISH (incoming)        Publish                         `publishing.py`
    PUBACK, PUBREC            Acknowledged
    SUBSCRIBE, UNSUBSCRIBE    Subscribe, Unsubscribe          `subscribing.py`
    SUBACK, UNSUBACK          Done, Refused
    PUBLISH (outgoing)        Notify, NotifyValid             `delivering.py`
    PUBACK, PUBCOMP           Consumed, Settle                `exchanges.py`
    DISCONNECT (outgoing)     Bye
    DISCONNECT (incoming)     Goodbye

So MQTT and SDK clients share the same limits, permissions, scheduling, queues and recovery. A persistent MQTT session
is a durable session: unacknowledged messages are redelivered under the same packet identifiers.

`received` and `handle_frame` handle everything, and buffer their output in `link` until `take`. The other `take_*`
methods, `encode_*` and `puback` are fast paths that return it at once. `login.is_in` means logged in.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from struct import Struct
from typing import Final, cast

import msgspec

from cluster.helpers import fast_paths
from cluster.helpers.deadlines import NO_DEADLINE, SOON, Deadline
from cluster.helpers.empty import NO_DEQUE
from cluster.language.tree import Tree
from cluster.mqtt import link as link_limits
from cluster.mqtt.delivering import Delivering
from cluster.mqtt.encoding import encode_refusal
from cluster.mqtt.exchanges import Exchanges, SharedMatch, WindowUse
from cluster.mqtt.link import MqttLink, MqttSettings
from cluster.mqtt.login import MqttLogin
from cluster.mqtt.packets import (
    AuthPacket,
    BrokenStream,
    ConnectPacket,
    DisconnectPacket,
    Packet,
    PacketType,
    PingreqPacket,
    PingrespPacket,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    SubscribePacket,
    UnsubscribePacket,
)
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.plain_delivery import DirectEncoder, plain_packets
from cluster.mqtt.plain_reading import PlainPublish, PlainReader, puback_ids
from cluster.mqtt.publishing import MqttPublishing
from cluster.mqtt.reader import KnownTopics, PacketReader
from cluster.mqtt.reasons import ViolationError, protocol_error
from cluster.mqtt.subscribing import Subscribing, subscribe_frame
from cluster.mqtt.subscription_text import written_text
from cluster.mqtt.system_messages import system_messages
from cluster.wire.frames import (
    Acknowledged,
    Bye,
    ClientFrame,
    Done,
    Dropped,
    Held,
    InterestChanged,
    KeptIdentifiers,
    Move,
    Notify,
    NotifyValid,
    Outdated,
    Ping,
    Pong,
    Refused,
    Relocate,
    ServerFrame,
    Skipped,
    Subscribe,
    Suspend,
    Suspended,
    Welcome,
)
from cluster.wire.mqtt_state import IDENTIFIERS, SentRange
from cluster.wire.pieces import join_small

BACKLOG_PACKETS_MAX: Final = 100
"""Reading from the socket pauses when more packets than this wait. Until then, PINGREQ is still answered."""
BACKLOG_BYTES_MAX: Final = 1 << 20
"""Reading also pauses when more bytes than this have arrived since a packet began to wait."""
BEFORE_LOGIN_BYTES: Final = 1 << 18
"""Reading pauses when more bytes than this have arrived while the login is pending."""

_SILENCE_MS_PER_KEEP_ALIVE_S: Final = 1500  # MQTT allows silence for 1.5 times the keep-alive

# The states of a move to another connection point. A Suspend frame stops the handling of packets (_SUSPENDING). Once no
# reply from the broker is pending, the connection reports Suspended (_SUSPENDED). The new connection point's Welcome,
# or a Suspend that cancels the move, returns it to _RUNNING, which is the only falsy state.
_RUNNING, _SUSPENDING, _SUSPENDED = range(3)
_ACKS: Final = (PubackPacket, PubrecPacket, PubcompPacket)
_packet_id = Struct(">H").pack


class TickTime(msgspec.Struct, gc=False):
    """The time of the next timer tick, which is filled in when that tick happens and is 0 until then.

    Reads are stamped with the next Tick rather than the previous one. Otherwise a stall of this process would count as
    silence of the client.
    """

    now_ms: int = 0


class MqttConnection:
    """Translates between one client's MQTT packets and native protocol frames, and enforces its keep-alive."""

    __slots__ = (
        "_backlog_bytes", "_deferred_frames", "_delivering", "_direct_encoder", "_exchanges", "_has_waiting_acks",
        "_is_idle", "_plain", "_publishing", "_reader", "_settings", "_silent_since", "_subscribing", "_suspension",
        "_waiting", "link", "login", "payloads",
    )  # fmt: skip

    def __init__(
        self, number: int, settings: MqttSettings, topics: KnownTopics, payloads: PayloadReader, *, has_users: bool
    ) -> None:
        """Create the state for a new connection.

        Args:
            number: Unique for each connection.
            has_users: Logins are required, so client ids are prefixed with the user name.
        """
        self._settings = settings
        self._reader = PacketReader(
            settings.packet_bytes,
            topic_aliases=max(settings.topic_aliases, link_limits.TOPIC_ALIASES),
            topics=topics,
            subscriptions=settings.subscriptions,
        )
        payloads = self.payloads = payloads.for_client()
        self._plain = PlainReader(settings, topics, payloads)
        self.link = MqttLink()
        self._publishing = MqttPublishing(self.link, settings, payloads)
        self._subscribing = Subscribing(self.link, settings)
        self._exchanges = Exchanges(self.link)
        self._delivering = Delivering(self.link, self._subscribing, self._exchanges)
        self.login = MqttLogin(
            number,
            settings,
            self.link,
            payloads,
            self._publishing,
            self._subscribing,
            self._exchanges,
            has_users=has_users,
        )
        self._is_idle = False  # logged in and running, with no waiting or partial packet: the fast paths may be used
        self._has_waiting_acks = False  # whether `_waiting` may hold a PUBACK, PUBREC or PUBCOMP
        self._suspension = _RUNNING
        self._direct_encoder: DirectEncoder | None = None
        """The encoder for the subscription that matched last. Any packet or frame that is handled discards it."""
        self._waiting: deque[Packet | BrokenStream] = NO_DEQUE
        """Received packets that wait for the login to complete or for flow control credit."""
        self._backlog_bytes = 0
        """The bytes received since the connection last had no backlog.

        A pending login counts as a backlog, as does any waiting packet.
        """
        self._deferred_frames: list[ServerFrame] | None = None
        """Frames from the broker that wait until a resumed session's subscriptions are parsed; otherwise None."""
        self._silent_since: TickTime | None = None
        """The time from which the keep-alive is measured: the first timer tick after the client last sent data."""

    @property
    def waits_to_publish(self) -> bool:
        """Whether packets wait for the login or for flow control. They are handled even if the socket closes."""
        return bool(self._waiting or self._suspension) and not self.link.is_over

    @property
    def announced_bytes(self) -> int:
        """The size of the incomplete packet, or 0 if there is none."""
        return 0 if self.link.is_over else self._reader.announced

    @property
    def missing_bytes(self) -> int:
        return max(self.announced_bytes - self._reader.pending, 0)

    @property
    def is_ready_for_packet(self) -> bool:
        """Whether the incomplete packet would be handled at once if it were whole."""
        if self.waits_to_publish:
            return False
        if self._reader.partial_qos is None:
            return self.login.is_in or self.login.connect is None
        return self._publishing.has_credit

    @property
    def is_in_unacknowledged_publish(self) -> bool:
        """Whether the incomplete packet has QoS 0, so that the client would not notice its loss."""
        return self._reader.partial_qos == 0

    def overshoots_window(self, size: int) -> bool:
        return self._publishing.overshoots(size)

    @property
    def unsent(self) -> int:
        """The number of messages that wait for the Receive Maximum, or whose PUBREL is unsent: many clients need it."""
        return self._exchanges.unsent

    def window_use(self) -> WindowUse:
        return self._exchanges.window_use()

    def shared_messages(self, numbers: Container[int]) -> tuple[list[SharedMatch], list[SharedMatch]]:
        return self._exchanges.shared_messages(numbers)

    def give_up_shared(self, numbers: Container[int]) -> None:
        self._exchanges.give_up_shared(numbers)

    @property
    def has_only_connect(self) -> bool:
        """Whether the login is pending, and the client has sent nothing after CONNECT."""
        return not (self.login.is_in or self._waiting or self._reader.pending)

    @property
    def is_leaving(self) -> bool:
        """Whether the client's DISCONNECT waits."""
        return bool(self._waiting) and isinstance(self._waiting[-1], DisconnectPacket)

    def skip_to_disconnect(self) -> None:
        """Apply a waiting DISCONNECT of a connection that cannot continue, because it decides about the will."""
        if self.is_leaving:
            with suppress(ViolationError):
                self._handle(cast("DisconnectPacket", self._waiting.pop()))

    def subscriptions(self) -> list[Subscribe]:
        """Return the frames with which another connection point continues a clean session's subscriptions."""
        frames = map(subscribe_frame, self._subscribing.by_text.values())
        return [msgspec.structs.replace(frame, again=True) for frame in frames]

    def requested_tree(self, request: int) -> Tree | None:
        """See `Subscribing.requested_tree`."""
        return self._subscribing.requested_tree(request)

    def written_subscription(self, number: int) -> str | None:
        """Return the `written_text` of the subscription with this number, or None if there is none."""
        found = self._subscribing.find(number)
        return None if found is None else written_text(found.parsed.text, found.parsed.where)

    @property
    def is_behind(self) -> bool:
        """Whether so many packets or bytes wait that reading from the socket should pause."""
        limit = BACKLOG_BYTES_MAX if self.login.is_in else BEFORE_LOGIN_BYTES
        return (len(self._waiting) > BACKLOG_PACKETS_MAX or self._backlog_bytes > limit) and not self.link.is_over

    # From the client ----------------------------------------------------------------------------------------------

    def received(self, data: bytes, now_us: int, next_tick: TickTime | None = None) -> bool:
        """Handle bytes from the client.

        Returns False if nothing has changed except that there may be new frames for the broker to collect.

        Args:
            next_tick: The keep-alive restarts at this Tick; by default, at the next call of `tick`.
        """
        link = self.link
        link.now_us = now_us
        self._silent_since = next_tick
        if link.is_over:
            return True
        was_idle = self._is_idle
        is_fast = was_idle and fast_paths.ENABLED
        plain = is_fast and self._plain.read(data, link.version)
        if plain and self._publishing.publish(plain[0], plain[2]):  # the packet and its publication
            return False
        self._backlog_bytes += len(data)
        for packet in (is_fast and list(map(PubackPacket, puback_ids(data)))) or self._reader.feed(data):
            if isinstance(packet, PingreqPacket) and self.login.is_in:
                self.link.write(PingrespPacket())
            else:
                self._waiting = self._waiting or deque()
                self._waiting.append(packet)
                self._has_waiting_acks |= type(packet) in _ACKS
        self._handle_waiting()
        return not (was_idle and self._is_idle) or link.is_over or bool(link.to_client or link.to_log)

    def heard(self, next_tick: TickTime) -> None:
        """Restart the timeouts for bytes from the client that `received` will get later."""
        self._silent_since = next_tick

    def take_reading(self, data: bytes, sequence: int, now_us: int, next_tick: TickTime) -> PlainPublish | None:
        """Handle bytes like `received` if they are one plain PUBLISH, and return it for the caller to publish.

        Returns None if `received` must handle the bytes, which must begin with one of READING_HEADS.

        Args:
            sequence: The publication's number. The broker must have acknowledged all earlier ones.
        """
        link = self.link
        if not self._is_idle or link.is_over or link.to_broker:
            return None
        link.now_us, self._silent_since = now_us, next_tick
        return self._publishing.take_reading(self._plain, data, sequence)

    def take_pubacks(self, data: bytes, next_tick: TickTime) -> range | dict[int, int]:
        """Handle a persistent session's read that has only successful PUBACKs; see `Exchanges.take_pubacks`."""
        if not self._is_idle or self.link.is_over or self.link.to_broker:
            return {}
        self._silent_since = next_tick
        return self._exchanges.take_pubacks(data)

    def _handle_waiting(self) -> None:
        """Handle the received packets in order, until one has to wait for the login or for flow control."""
        waiting, link = self._waiting, self.link
        self._direct_encoder = None
        first_new = len(link.to_broker)
        try:
            while waiting and not link.is_over and not self._suspension:
                packet = waiting[0]
                if isinstance(packet, BrokenStream):
                    self._close_for_violation(packet)
                    break
                if self.login.connect is not None and not self.login.is_in:
                    break  # packets after CONNECT wait for CONNACK
                if self.login.is_outdated:
                    if (late := self.login.late_publication(packet)) and not self._publishing.publish(late):
                        break
                elif isinstance(packet, PublishPacket):
                    if not self._publishing.publish(packet):
                        self._handle_acks_first()
                        break
                elif isinstance(packet, SubscribePacket):
                    if not self._subscribing.subscribe(packet):
                        break
                elif isinstance(packet, UnsubscribePacket) and self._subscribing.is_full:
                    break
                else:
                    self._handle(packet)
                waiting.popleft()
        except ViolationError as violation:
            self._close_for_violation(BrokenStream(violation.reason, violation.text))
        if len(link.to_broker) > first_new + 1:
            link.to_broker[first_new:] = self._publishing.merge(link.to_broker[first_new:])
        self._waiting = self._waiting or NO_DEQUE
        if not self._waiting and (self.login.is_in or self.login.connect is None):
            self._backlog_bytes = 0
        is_running = self.login.is_in and not (self._suspension or self.login.is_outdated)
        self._is_idle = is_running and not (self._waiting or self._reader.pending)
        self._flush()
        if self._suspension == _SUSPENDING and not (
            self._publishing.awaits_broker or self._subscribing.awaits_broker or self._exchanges.awaits_broker
        ):
            self._suspension = _SUSPENDED
            link.to_broker.append(Suspended())

    def _handle_acks_first(self) -> None:
        """Handle the client's acknowledgements ahead of its other waiting packets.

        Otherwise a client whose PUBLISH is blocked by flow control would stop receiving messages.
        """
        if self._has_waiting_acks:
            self._has_waiting_acks = False
            acks = [packet for packet in self._waiting if isinstance(packet, _ACKS)]
            self._waiting = deque(packet for packet in self._waiting if not isinstance(packet, _ACKS))
            for packet in acks:
                self._handle(packet)

    def _close_for_violation(self, broken: BrokenStream) -> None:
        """Close the connection after a protocol violation."""
        link = self.link
        link.log("connection closed" if self.login.is_in else "connection refused", broken.text)
        if self.login.is_in:
            link.disconnect(broken.reason)
        else:
            link.to_client.append(encode_refusal(broken, self._reader.version, connected=False))
            link.is_over = True
        self._waiting.clear()

    def _handle(self, packet: Packet) -> None:
        if isinstance(packet, ConnectPacket):
            self.login.begin(packet)
        elif isinstance(packet, PubackPacket):
            self._exchanges.answered(PacketType.PUBACK, packet.packet_id, packet.reason)
        elif isinstance(packet, PubcompPacket):
            self._exchanges.answered(PacketType.PUBCOMP, packet.packet_id, packet.reason)
        elif isinstance(packet, PubrecPacket):
            self._exchanges.answered(PacketType.PUBREC, packet.packet_id, packet.reason)
        elif isinstance(packet, PubrelPacket):
            self._publishing.release(packet.packet_id)
        elif isinstance(packet, UnsubscribePacket):
            self._subscribing.unsubscribe(packet)
            if self.login.is_persistent:
                self._delivering.withdraw_unsubscribed()
        elif isinstance(packet, PingreqPacket):
            self.link.write(PingrespPacket())
        elif isinstance(packet, DisconnectPacket):
            self.login.leave(packet)
        elif isinstance(packet, AuthPacket):
            raise protocol_error("AUTH without an authentication method in CONNECT")

    # From the connection point ------------------------------------------------------------------------------------

    def encode_unacknowledged(self, payload: bytes, matches: bytes, numbers: bytes) -> bytes:
        """Encode notifications as QoS 0 packets, for the caller to write directly to the socket.

        They bypass flow control, so no Consumed frame counts them.

        The arguments are columns of a Notify frame. Returns no bytes if `handle_frame` must handle the notifications.
        """
        link = self.link
        if link.is_over or link.to_client:
            return b""
        if (direct := self._direct_encoder) is not None and direct.numbers == numbers:
            return direct.encode(payload)
        if self.login.is_persistent or not self._exchanges.takes_plain:
            return b""
        if len(numbers) == 4:  # one uint32, so a single match
            self._direct_encoder = DirectEncoder(numbers, self._subscribing, link)
        return plain_packets(payload, matches, numbers, self._subscribing, link).joined

    def encode_range(
        self, positions: range, origins: Iterable[tuple[str, int, int]], payload: bytes, numbers: bytes
    ) -> tuple[bytes, SentRange] | None:
        """Begin the first delivery of a persistent session's notifications, if each matches one subscription.

        Returns the QoS 1 packets to write, and the exchanges to store; None if the notifications need `handle_frame`.
        """
        link = self.link
        if not self._is_idle or link.is_over or link.to_client or link.to_broker or len(numbers) != 4 * len(positions):
            return None
        plain = plain_packets(payload, b"\1\0\0\0" * len(positions), numbers, self._subscribing, link, origins)
        sent = SentRange(positions.start, plain.copies)
        if not plain.is_qos_1 or (packet_ids := sent.packet_ids)[-1] > IDENTIFIERS:
            return None
        if not self._exchanges.begin_range(sent):
            return None
        parts = plain.packets * 3
        parts[::3], parts[1::3], parts[2::3] = plain.packets, map(_packet_id, packet_ids), plain.tails
        return b"".join(parts), sent

    def puback(self, sequence: int) -> bytes:
        """Return the PUBACK for the only publication in flight, or empty bytes if `handle_frame` must answer it."""
        link = self.link
        is_fast = self._is_idle and fast_paths.ENABLED
        return self._publishing.puback(sequence) if is_fast and not (link.is_over or link.to_client) else b""

    def handle_frame(self, frame: ServerFrame) -> None:
        """Handle a frame from the connection point."""
        if self.link.is_over:
            if type(frame) is Notify:
                self._delivering.withhold(frame)
            return
        if type(frame) is Relocate:
            self._exchanges.unsent_from = frame.unsent_from
            return
        self._direct_encoder = None
        # While a resumed session's subscriptions are being parsed, the client has no CONNACK yet, and its notifications
        # cannot be translated. `_complete_login_if_ready` handles the deferred frames afterwards.
        if self._deferred_frames is not None and not isinstance(frame, (Done, Ping, Move, Bye)):
            self._deferred_frames.append(frame)
        elif type(frame) is Notify:  # hot, and a failing `isinstance` is slow for frames
            self._delivering.notify(frame)
        elif type(frame) is Acknowledged:
            self._publishing.acknowledged(frame)
        elif type(frame) is NotifyValid:
            self._delivering.notify_retained(frame)
        elif type(frame) is Done:
            # The frame does not show which part made the request, so it is offered to each.
            self._publishing.done(frame.request, has_deleted=frame.has_deleted)
            self._subscribing.done(frame.request, frame.warning)
            self._exchanges.stored(frame.request)
            self._complete_login_if_ready()
        elif isinstance(frame, Refused):
            self._publishing.done(frame.request, frame.reason)
            self._subscribing.refused(frame)
        elif isinstance(frame, InterestChanged):
            if (flag := self._subscribing.flags.changed(frame)) is not None:
                self._exchanges.write(flag)
        elif isinstance(frame, Skipped):
            self._delivering.skipped(frame)
        elif isinstance(frame, Dropped) and frame.reason == "incomplete":
            self.link.log("past incomplete", "a subscription with 'partial' has skipped a gap in the stored past")
        elif isinstance(frame, Ping):
            self.link.to_broker.append(Pong())
        elif isinstance(frame, Suspend):
            self._suspension = _SUSPENDING if frame.is_suspended else _RUNNING
            self._is_idle = False
        elif self.login.is_in and isinstance(frame, KeptIdentifiers | Welcome):
            if isinstance(frame, Welcome):  # from the connection point to which the connection has moved
                self._suspension, self._silent_since = _RUNNING, None
                self._publishing.relocated(frame.publish_window, frame.publish_window_bytes)
                self._exchanges.relocated()
                self._subscribing.flags.relocated()
        elif isinstance(frame, KeptIdentifiers):
            self.login.take_identifiers(frame)
        elif isinstance(frame, Welcome | Held):
            self.login.accepted(frame)
            self._complete_login_if_ready()
        elif isinstance(frame, Outdated):
            self.login.outdate(has_successor=frame.has_successor)
        elif isinstance(frame, Move):
            self.login.bye(Bye("redirect", "the client moves to another connection point"))
        elif isinstance(frame, Bye):
            self.login.bye(frame)
        if self._is_idle or type(frame) is NotifyValid:  # retained messages unblock no waiting packet
            self._exchanges.flush()
        else:
            self._handle_waiting()

    def _complete_login_if_ready(self) -> None:
        """Send CONNACK once the broker has accepted the login and all resumed subscriptions are parsed."""
        if not self.login.is_accepted:
            return
        if not self.login.resume_some():
            self._deferred_frames = self._deferred_frames or []
            return
        deferred, self._deferred_frames = self._deferred_frames or [], None
        self.login.complete()
        for frame in deferred:
            self.handle_frame(frame)

    def check_will(self, authorise: Callable[[bytes], object]) -> None:
        """Call `MqttPublishing.check_will`. This must happen before CONNACK is sent."""
        self._publishing.check_will(authorise)

    def send_metrics(self, values: Mapping[str, int | str], admits: Callable[[bytes], bool]) -> None:
        """Send changed `$SYS` metrics, unless the socket's write buffer is full. See `system_messages`."""
        subscriptions = self._subscribing.below_system_topics()
        self.link.wants_metrics = bool(subscriptions)
        if not self._exchanges.is_socket_full and not self.link.is_over:
            for packet in system_messages(subscriptions, values, admits, self.link.separate_copies):
                self._exchanges.write(packet)

    def hold(self, full: bool) -> None:
        """Withhold receive credit while the socket's write buffer is full, so that no more notifications are sent."""
        self._exchanges.is_socket_full = full
        self._flush()

    def _flush(self) -> None:
        if self._suspension != _SUSPENDED:  # else the frames could reach neither connection point
            self._exchanges.flush()

    # Time ---------------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int, *, is_read: bool = True, unread_ms: int = 0) -> None:
        """Close the connection if its keep-alive or the timeout for an incomplete packet has expired.

        Call this once a second, unless `has_no_deadline` returns True.

        Args:
            is_read: The socket is open and not paused. Otherwise both timeouts restart, since the client cannot meet
                them.
            unread_ms: For how long the client's bytes may have waited in an overloaded process.
        """
        if self._silent_since is None or not is_read or self._suspension:
            self._silent_since = TickTime(now_ms)
        silent_ms = now_ms - unread_ms - self._silent_since.now_ms
        keep_alive = self.login.connect.keep_alive if self.login.connect is not None and self.login.is_in else 0
        if keep_alive and silent_ms > _SILENCE_MS_PER_KEEP_ALIVE_S * keep_alive:
            self.link.end(f"silent for 1.5 times its keep-alive of {keep_alive} s")
        elif self._reader.pending and silent_ms > self._settings.partial_packet_ms:
            self.link.end(f"silent for {self._settings.partial_packet_ms} ms in the middle of a packet")

    def deadline_ms(self) -> Deadline:
        """Return when `tick` or `watch_window` has something to do."""
        if self._silent_since is None:
            return SOON
        keep_alive = self.login.connect.keep_alive if self.login.connect is not None and self.login.is_in else 0
        silence_ms = min(
            _SILENCE_MS_PER_KEEP_ALIVE_S * keep_alive or NO_DEADLINE,
            self._settings.partial_packet_ms if self._reader.pending else NO_DEADLINE,
        )
        return min(self._silent_since.now_ms + silence_ms + 1, self._exchanges.deadline_ms())

    def watch_window(self, now_ms: int, *, has_backlog: bool) -> bool:
        """Call `Exchanges.watch_window`, unless a move keeps the client's acknowledgements from being handled."""
        configured = self._settings.in_flight_messages
        return not self._suspension and self._exchanges.watch_window(now_ms, configured, has_backlog=has_backlog)

    def restart_timeouts(self, next_tick: TickTime) -> None:
        """Restart both timeouts in another process, where the copy of the former next tick is never filled in."""
        self._silent_since = next_tick

    def stalled(self, stalled_ms: int) -> None:
        """Extend both timeouts by the time for which this process did not run."""
        if self._silent_since is not None and self._silent_since.now_ms:
            self._silent_since = TickTime(self._silent_since.now_ms + stalled_ms)

    def has_no_deadline(self, until_ms: int) -> bool:
        """Return whether the connection is idle and its keep-alive cannot expire before `until_ms`."""
        if not self._is_idle or self.login.connect is None or self._silent_since is None:
            return False
        keep_alive = self.login.connect.keep_alive
        return not keep_alive or until_ms - self._silent_since.now_ms < _SILENCE_MS_PER_KEEP_ALIVE_S * keep_alive

    def take(self) -> tuple[list[ClientFrame], list[bytes]]:
        """Remove and return the buffered frames for the connection point, and the pieces for the client."""
        link = self.link
        frames, link.to_broker = link.to_broker, []
        pieces, link.to_client = link.to_client, []
        if self.login.is_outdated:
            return frames, []
        return frames, join_small(pieces) if len(pieces) > 1 else pieces
