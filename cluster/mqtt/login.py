"""The start and end of an MQTT connection: CONNECT and CONNACK, the resumption of a session, and DISCONNECT.

A login calls `begin` for CONNECT, `accepted` for each reply of the broker, `resume_some` until the stored subscriptions
are parsed, and `complete` to send CONNACK.
"""

from fnmatch import fnmatchcase
from typing import Final

import msgspec

from cluster.helpers.empty import NO_DICT, NO_LIST
from cluster.mqtt import link as link_limits
from cluster.mqtt.client_ids import CLIENT_ID_BYTES, shortened
from cluster.mqtt.delivering import RECEIVE_WINDOW
from cluster.mqtt.exchanges import Exchanges
from cluster.mqtt.link import CLOSED, MqttLink, MqttSettings
from cluster.mqtt.packets import (
    NO_PROPERTIES,
    ConnackPacket,
    ConnectPacket,
    DisconnectPacket,
    Packet,
    Properties,
    PublishPacket,
)
from cluster.mqtt.payloads import PayloadReader
from cluster.mqtt.publishing import MqttPublishing
from cluster.mqtt.reasons import Reason, ViolationError, protocol_error
from cluster.mqtt.receipts import Receipts
from cluster.mqtt.subscribing import Subscribing
from cluster.mqtt.topic_aliases import TopicAliases
from cluster.wire.frames import (
    RECONNECT_CODES,
    VERSION,
    BeginSession,
    Bye,
    DropWill,
    Goodbye,
    Held,
    Hello,
    KeptIdentifiers,
    Pong,
    Welcome,
)
from cluster.wire.mqtt_state import LoginWill, instance_of

DELIVERIES: Final = 1 << 30
"""The delivery attempts allowed per notification in a persistent session: effectively unlimited, as in MQTT."""

_NO_IDENTIFIERS: Final = KeptIdentifiers({}, {}, [])

_REFUSALS = {
    "login": Reason.BAD_USER_NAME_OR_PASSWORD,
    "expired": Reason.NOT_AUTHORIZED,
    "client_id": Reason.CLIENT_IDENTIFIER_NOT_VALID,
    "too_large": Reason.PACKET_TOO_LARGE,
    "durable": Reason.QUOTA_EXCEEDED,
}
"""The reason code in CONNACK for each Bye whose cause lasts until somebody changes the client or the broker.

Any other Bye ends a login by just closing the socket. MQTT.js and `mosquitto_sub` then try again, whereas a CONNACK
with an error ends them for good.
"""

_DISCONNECTS = {
    **dict.fromkeys(("login", "expired", "client_id"), Reason.NOT_AUTHORIZED),
    "taken_over": Reason.SESSION_TAKEN_OVER,
    "operator": Reason.ADMINISTRATIVE_ACTION,
    "durable": Reason.QUOTA_EXCEEDED,
    "too_large": Reason.PACKET_TOO_LARGE,
    "over_credit": Reason.MESSAGE_RATE_TOO_HIGH,
}
"""The reason code in DISCONNECT for each Bye. After one of RECONNECT_CODES, the socket just closes."""


class MqttLogin:
    """Translates a client's login and departure, and holds the session settings that they negotiate."""

    __slots__ = (
        "_asked_expiry_s", "_assigned_id", "_exchanges", "_expiry_s", "_has_users", "_identifiers", "_instance",
        "_link", "_number", "_payloads", "_publishing", "_settings", "_stale_topic", "_subscribing",
        "_subscriptions_awaited", "_unparsed", "_welcome", "connect", "has_said_goodbye", "hello", "is_in",
        "is_outdated", "is_persistent",
    )  # fmt: skip

    def __init__(
        self,
        number: int,
        settings: MqttSettings,
        link: MqttLink,
        payloads: PayloadReader,
        publishing: MqttPublishing,
        subscribing: Subscribing,
        exchanges: Exchanges,
        *,
        has_users: bool,
    ) -> None:
        self._number = number
        self._settings = settings
        self._link = link
        self._payloads = payloads
        self._publishing = publishing
        self._subscribing = subscribing
        self._exchanges = exchanges
        self._has_users = has_users
        self.connect: ConnectPacket | None = None
        self._assigned_id = ""  # the client id that the broker chose, if CONNECT had none
        self.hello: Hello | None = None
        """The login frame, from CONNECT until the login is complete."""
        self._instance: int | None = None  # identifies this connection's publications; None before CONNECT
        self._asked_expiry_s = 0  # the session expiry interval in CONNECT, before the broker's limit
        self.is_persistent = False
        """The client uses a persistent session."""
        self.is_in = False
        """The broker has accepted the login, and CONNACK is written."""
        self.is_outdated = False
        """The client has a newer login, or has left. It is sent nothing, and only its publications are handled."""
        self.has_said_goodbye = False
        """The client's DISCONNECT has discarded its will."""
        self._stale_topic = ""  # the topic of the will of an outdated login, on which its successor has the last word
        self._welcome: Welcome | None = None
        """The broker's reply, until CONNACK is sent."""
        self._subscriptions_awaited = 0
        """How many subscriptions of a resumed session have yet to arrive in Held frames."""
        self._identifiers = _NO_IDENTIFIERS
        """A persistent session's stored packet identifiers, until CONNACK is sent."""
        self._unparsed: list[tuple[int, str]] = NO_LIST
        """A resumed session's subscriptions that are not parsed yet."""
        self._expiry_s = 0
        """The session expiry interval; 0 ends the session with the connection."""

    def begin(self, packet: ConnectPacket) -> None:
        """Translate CONNECT to the broker's native login frame (Hello)."""
        link = self._link
        if self.connect is not None:
            raise protocol_error("a second CONNECT")
        link.version, link.is_bridge, link.client_id = packet.version, packet.is_bridge, packet.client_id
        link.explains = packet.properties.request_problem_information != 0
        link.limit = packet.properties.maximum_packet_size or 0
        if packet.properties.authentication_method is not None:
            raise ViolationError(Reason.BAD_AUTHENTICATION_METHOD, "there is no extended authentication")
        try:
            password = (packet.password or b"").decode(errors="strict" if self._has_users else "replace")
        except UnicodeDecodeError:
            raise ViolationError(Reason.BAD_USER_NAME_OR_PASSWORD, "the password is not UTF-8") from None
        self._publishing.keep_will(packet.will)
        self.connect = packet
        in_flight_max = self._settings.in_flight_messages
        self._exchanges.in_flight_max = min(packet.properties.receive_maximum or in_flight_max, in_flight_max)
        if packet.properties.topic_alias_maximum:
            self._exchanges.aliases = TopicAliases(packet.properties.topic_alias_maximum)
        # Each connection gets a new instance, so its publications are not mistaken for an earlier one's duplicates.
        instance = self._instance = instance_of(link.now_us, self._number)
        client_id = packet.client_id
        if not client_id:
            client_id = self._assigned_id = f"mqtt-{instance:x}"
        user = packet.username or ""  # the broker puts this name before a client id that starts with "/"
        link.client_id = f"/{shortened(client_id, CLIENT_ID_BYTES - 1)}" if self._has_users else shortened(client_id)
        link.separate_copies = any(fnmatchcase(client_id, pattern) for pattern in self._settings.separate_copies)
        asked_s = self._asked_expiry_s = packet.properties.session_expiry_interval or 0
        self._expiry_s = (
            min(asked_s, self._settings.expiry_s_max) if packet.version == 5 else self._settings.expiry_s_max
        )
        # A stored session is resumed even if it will end with this connection. An assigned client id has none.
        self.is_persistent = not (packet.clean_start or self._assigned_id) or asked_s > 0
        self.hello = msgspec.structs.replace(self.hello_again(), user=user, password=password)
        link.to_broker.append(self.hello)

    def hello_again(self) -> Hello:
        """Return the login frame without the credentials."""
        assert self._instance is not None, "a login before CONNECT"
        in_flight_max = self._exchanges.in_flight_max
        window = in_flight_max if self.is_persistent else max(RECEIVE_WINDOW, in_flight_max)
        return Hello(
            VERSION,
            self._link.client_id,
            self._instance,
            window,
            durable=self.is_persistent,
            expires_s=max(self._expiry_s, 1) if self.is_persistent else 0,  # 0 would select a default
            max_deliver=DELIVERIES if self.is_persistent else 0,
            skips=True,
        )

    def leave(self, packet: DisconnectPacket) -> None:
        """Handle the client's DISCONNECT."""
        assert self.connect is not None, "DISCONNECT before CONNECT"
        expires_s = packet.properties.session_expiry_interval
        if expires_s and not self._asked_expiry_s:
            raise protocol_error("DISCONNECT keeps a session that CONNECT did not")  # 3.14.2.2.2
        if expires_s is not None:
            self._expiry_s = min(expires_s, self._settings.expiry_s_max)
        if packet.reason == Reason.SUCCESS:  # every other reason keeps the will [3.14.4-3]
            self.has_said_goodbye = True
            if self.is_persistent:  # its session may be at another connection point
                self._link.to_broker.append(DropWill())
        self._link.is_over = True

    def outdate(self, *, has_successor: bool) -> None:
        """Give up the will and the persistent session."""
        self.is_outdated, self.is_persistent = True, False
        if has_successor and self.connect is not None and self.connect.will is not None:
            self._stale_topic = self.connect.will.topic
        self._publishing.drop_will()
        self._link.to_broker.append(Pong())  # shows a remote home that the waiting packets, if any, have come

    def late_publication(self, packet: Packet) -> PublishPacket | None:
        """Return what an outdated connection publishes for a packet, if anything."""
        assert self.connect is not None, "outdated before CONNECT"
        if not isinstance(packet, PublishPacket):
            return None
        if packet.qos == 2 and (self._asked_expiry_s or not self.connect.clean_start):
            self._link.log("publication refused", "its login has ended, and a resumed session repeats QoS 2 messages")
            return None
        return msgspec.structs.replace(packet, retain=False) if packet.topic == self._stale_topic else packet

    def take_identifiers(self, frame: KeptIdentifiers) -> None:
        self._identifiers = frame
        self._subscribing.closed = dict.fromkeys(frame.closed) or NO_DICT
        self._unparsed = [*self._unparsed, *frame.closed.items()]

    def accepted(self, frame: Welcome | Held) -> None:
        """Collect the broker's reply to Hello. A resumed session's subscriptions follow Welcome in Held frames."""
        if isinstance(frame, Welcome):
            self._welcome, self._subscriptions_awaited = frame, frame.listed
            return
        for number, text, _ in frame.subscriptions:
            self._unparsed = self._unparsed or []
            self._unparsed.append((number, text))
        self._subscriptions_awaited -= len(frame.subscriptions)

    @property
    def is_accepted(self) -> bool:
        """Whether the broker's whole reply has arrived, and CONNACK is still to be sent."""
        return self._welcome is not None and self._subscriptions_awaited <= 0

    def resume_some(self) -> bool:
        """Parse some of a resumed session's subscriptions, and return whether none are left."""
        if not self._continues_session:
            return True
        self._subscribing.resume_some(self._unparsed)
        return not self._unparsed

    @property
    def _continues_session(self) -> bool:
        """Whether the client continues its stored session, if there is one."""
        return self.connect is not None and not self.connect.clean_start and not self._identifiers.has_expired

    def complete(self) -> None:
        """Send CONNACK. Call this once the login is accepted and `resume_some` has returned True."""
        frame, self._welcome = self._welcome, None
        assert frame is not None, "CONNACK before Welcome"
        assert self.connect is not None, "Welcome before Hello"
        assert self._instance is not None, "Welcome before Hello"
        self.is_in = True
        # Keep neither the password nor what is no longer needed in memory while the connection lasts.
        self.hello = None
        self._publishing.drop_will()
        self.connect = msgspec.structs.replace(self.connect, password=None, will=None, properties=NO_PROPERTIES)
        present = frame.resumed and self._continues_session
        if not present:
            self._subscribing.clear(number for number, _ in self._unparsed)
        self._unparsed = NO_LIST
        self._link.client_id = frame.client_id or self._link.client_id
        self._payloads.client_id = self._link.client_id
        self._payloads.user = self._link.client_id.partition("/")[0] if self._has_users else ""
        self._publishing.allow(0, frame.publish_window, frame.publish_window_bytes)
        properties = Properties(
            receive_maximum=link_limits.RECEIVE_MAXIMUM,
            topic_alias_maximum=self._settings.topic_aliases,
            server_keep_alive=self._limit_keep_alive(self.connect),
            maximum_packet_size=self._settings.packet_bytes,
            assigned_client_identifier=self._assigned_id or None,
            session_expiry_interval=self._expiry_s if self._expiry_s != self._asked_expiry_s else None,
        )
        # Session Present is MQTT's only way to report a gap. What is left of the queue is still delivered.
        session_present = present and not self._identifiers.has_gap
        if not self._link.write(ConnackPacket(session_present, Reason.SUCCESS, properties)):
            self._link.log("connection refused", "CONNACK exceeds the client's Maximum Packet Size")
            self._link.is_over = True
        elif self.is_persistent:
            self._attach_session(self._instance, present=present)

    def _limit_keep_alive(self, connect: ConnectPacket) -> int | None:
        """Cap an MQTT 5 client's keep-alive at the configured maximum. Return the new value, or None if unchanged."""
        longest_s = self._settings.keep_alive_s
        if connect.version < 5 or not longest_s or 0 < connect.keep_alive <= longest_s:
            return None
        self.connect = msgspec.structs.replace(connect, keep_alive=longest_s)
        return longest_s

    def _attach_session(self, instance: int, *, present: bool) -> None:
        """Restore a persistent session's packet identifiers."""
        kept = self._identifiers if present else _NO_IDENTIFIERS
        self._identifiers = _NO_IDENTIFIERS
        self._subscribing.is_persistent = self._exchanges.is_persistent = True
        self._exchanges.resume(kept.sent, kept.gone)
        self._publishing.receipts = Receipts(self._link, instance, kept.received)
        # First, since other requests may be blocked.
        self._link.to_broker.insert(0, BeginSession(begins_anew=not present, ends_with_connection=not self._expiry_s))

    def bye(self, frame: Bye) -> None:
        """Refuse or disconnect the client, because the broker has closed its connection."""
        if self.is_in:
            if frame.code not in RECONNECT_CODES:
                self._link.disconnect(_DISCONNECTS.get(frame.code, Reason.UNSPECIFIED_ERROR), frame.reason)
        elif frame.code in ("shutdown", "redirect"):  # the sender logs all others
            self._link.log(CLOSED, f"before CONNACK: {frame.reason}")
        elif frame.code in _REFUSALS and self.connect is not None:
            self._link.write(ConnackPacket(False, _REFUSALS[frame.code], self._link.explained(frame.reason)))
        self._link.is_over = True

    @property
    def will(self) -> LoginWill:
        """The will to pass to the session's connection point. This copy is deleted once CONNACK is sent."""
        assert self.connect is not None and self._instance is not None, "a will before CONNECT"  # noqa: PT018
        will = self.connect.will
        delay_s = 0 if will is None else min(will.properties.will_delay_interval or 0, self._expiry_s)
        return LoginWill(self._publishing.detached_will(self._instance), delay_s, self.connect.clean_start)

    def goodbye(self) -> Goodbye:
        """Return the frame that ends the connection and either keeps or ends the session."""
        return Goodbye(self.is_persistent and not self._expiry_s, self._expiry_s if self.is_persistent else 0)
