"""The clients that speak MQTT. Their packets become frames before any other part of the connection point sees them, and
the frames for them become packets when all parts are done (`cluster/mqtt/connection.py`).

Clients of the SDK speak in frames and don't pass through here. While there are no others, that costs them one look at
an empty table.

A client whose kept session lives at another connection point stays connected here: its frames go there and back
(`forwarded_clients.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from cluster.config import Config
from cluster.connection_point.clients.sweep import REST_MS, Sweep
from cluster.connection_point.mqtt.direct_intake import DirectIntake
from cluster.connection_point.mqtt.forwarded_clients import ForwardedClients
from cluster.connection_point.mqtt.system_topics import SystemTopics
from cluster.connection_point.publishing.publication_intake import PublicationIntake
from cluster.connection_point.records import Connection
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.table import ClientTable
from cluster.messages import (
    AboutClient,
    AboutFigures,
    ClientBytes,
    ClientConnected,
    ClientTold,
    CloseClient,
    Instruction,
    PauseClient,
    ResumeClient,
    SendClient,
)
from cluster.mqtt.connection import MqttConnection, TickTime
from cluster.mqtt.link import Settings
from cluster.mqtt.payloads import PayloadReader, PayloadRule
from cluster.mqtt.reader import KnownTopics
from cluster.users.gate import Gate
from cluster.wire.codec import decode_server_frame, encode_frame
from cluster.wire.frames import Bye, ClientFrame


def payload_reader(config: Config) -> PayloadReader:
    """Return what reads payloads as the configuration says. Raises ConfigError for a rule that means nothing."""
    rules = tuple(PayloadRule(one.topic, one.root, one.value) for one in config.mqtt.payloads)
    return PayloadReader(rules, config.client_limits.attributes, config.client_limits.string_bytes)


@dataclass(slots=True)
class MqttClient:
    """event: with which it connected.

    paused:   the machine wants the socket not to be read. is_read: it is read.
    has_left: the socket is gone, and what came before is still to be published.
    is_told:  the machine knows that the connection has ended.
    home:     the connection point that has its session; None for this one.
    accepted: its connection here, which has its login also after the client was forwarded to its home.
    """

    event: ClientConnected
    connection: MqttConnection
    paused: bool = False
    is_read: bool = True
    has_left: bool = False
    is_told: bool = False
    home: int | None = None
    accepted: Connection | None = None


class MqttClients:
    """The MQTT connections of a connection point.

    connect: has the machine accept a connection. take: has it handle a client's frames, as bytes. closed: tells it that
    a client's socket is gone. turn: returns the instructions that came of it, and empties them. gauges: the machine's.

    clients:  by the connection's number. _touched: those for which there may be something to carry.
    guests:   clients of other connection points, whose sessions live here.
    """

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        gate: Gate,
        config: Config,
        connect: Callable[[int, str, str], None],
        take: Callable[[ClientBytes], None],
        closed: Callable[[int], None],
        turn: Callable[[], list[Instruction]],
        gauges: Callable[[], dict[str, int]],
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._table = table
        self._gate = gate
        self._accept = connect
        self._take = take
        self._closed = closed
        self._turn = turn
        limits = config.client_limits
        self._settings = Settings(
            frame_bytes=limits.frame_bytes,
            publications_per_frame=limits.publications_per_frame,
            attributes=limits.attributes,
            string_bytes=limits.string_bytes,
            partial_packet_ms=limits.partial_frame_ms,
            where=config.mqtt.where,
            keep_alive_s=config.mqtt.keep_alive_s_max or 0,
            separate_copies=tuple(config.mqtt.separate_copies),
            kept_s=config.durable.expires_s_max,
            filters=config.filter_limits,
        )
        self._system = SystemTopics(clock, membership, table, out, gauges, config.mqtt.sys_interval_s)
        self._topics = KnownTopics()
        self._payloads = payload_reader(config)
        self.clients: dict[int, MqttClient] = {}
        self.forwarded = ForwardedClients(config, clock, membership, out, self._connect, take, closed)
        self._touched: dict[int, MqttClient] = {}
        self._sweep = Sweep(self.clients)
        self._checked_ms = 0
        self._next_tick = TickTime()

    def _connect(self, number: int, address: str, certificate_name: str) -> None:
        self._accept(number, address, certificate_name)
        if number in self._table.connections:
            self._table.connections[number].is_mqtt = True

    # What the shell tells -----------------------------------------------------------------------------------------

    def connected(self, event: ClientConnected, intake: PublicationIntake) -> None:
        """Accept a connection that speaks MQTT. intake: where its direct path leads."""
        number = event.connection
        has_users = not self._gate.is_open
        connection = MqttConnection(number, self._settings, self._topics, self._payloads, has_users=has_users)
        self.clients[number] = MqttClient(event, connection)
        self._connect(number, event.address, event.certificate_name)
        accepted = self.clients[number].accepted = self._table.connections.get(number)
        if accepted is not None:
            accepted.is_translated = True
            connection.link.direct = DirectIntake(self._clock, self._membership, intake, accepted)

    def received(self, reads: list[ClientBytes]) -> None:
        """Take what came of clients; the frames of those that don't speak MQTT go to the machine as they are."""
        next_tick, size = self._next_tick, 0
        for read in reads:
            client = self.clients.get(read.connection)
            if client is None:
                self._take(read)
                continue
            size += len(read.data)
            if client.connection.received(read.data, read.now_us, next_tick):
                self._touched[read.connection] = client
        self._system.bytes_received += size

    def full(self, number: int, full: bool) -> None:
        """Take note that a client does not read, or reads again."""
        client = self.clients.get(number)
        if client is not None:
            client.connection.hold(full)
            self._touched[number] = client

    def left(self, number: int) -> None:
        """Take note that a client's socket is gone. What it has published before is published first."""
        client = self.clients[number]
        client.has_left = True
        self._touched[number] = client

    def tick(self, now_ms: int) -> None:
        """Look for clients that are silent, and those that are due the broker's figures."""
        self._system.started_ms = self._system.started_ms or now_ms
        self.forwarded.send()
        self._next_tick.now_ms = now_ms
        self._next_tick = TickTime()
        elapsed_ms, self._checked_ms = now_ms - self._checked_ms, now_ms
        for client in self._sweep.portion(elapsed_ms):
            number = client.event.connection
            client.connection.tick(now_ms, is_read=client.is_read and not client.has_left)
            if client.connection.link.wants_figures:
                self._tell_figures(client)
            elif client.home is None and client.connection.has_no_deadline(now_ms + REST_MS):
                self._sweep.rest(number)
            if client.home is not None and self.forwarded.is_lost(number, client.home, now_ms):
                client.connection.told(Bye("unavailable", "the home of the session does not answer"))
            if client.connection.link.is_over:
                self._touched[number] = client

    def _tell_figures(self, client: MqttClient) -> None:
        values, accepted = self._system.current(), client.accepted
        permission = None if accepted is None else self._gate.permission(accepted.permission.user, accepted.guest)
        if values is not None and permission is not None:
            client.connection.tell_figures(values, permission.admits)
            self._touched[client.event.connection] = client

    def farewell(self, connection: Connection) -> list[ClientFrame]:
        """Return what is still to be published as a client's session ends. If its socket is gone, forget it."""
        client = self.clients.get(connection.number)
        if client is None:
            return []
        client.home = connection.home
        if client.has_left:
            del self.clients[connection.number]
        if connection.session is None:
            return []
        return client.connection.farewell()

    def relayed(self, sender: int, content: AboutClient | AboutFigures) -> None:
        """Take what another connection point says: of its client, or for one of ours."""
        if isinstance(content, AboutFigures):
            self._system.received(sender, content)
            return
        if not isinstance(content, ClientTold):
            self.forwarded.said(sender, content)
            return
        client = self.clients.get(content.client)
        if client is None or client.home != sender:
            return
        self._touched[content.client] = client
        client.connection.link.now_us = self._clock.time_us
        bodies = self.forwarded.told(content)
        for body in bodies or ():
            client.connection.told(decode_server_frame(body))
        if bodies is None or content.ended:
            client.connection.told(Bye("unavailable", "the way to the home of the session was interrupted"))
            client.is_told = True

    # Carrying -----------------------------------------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        """Whether any client speaks MQTT, here or at a connection point that forwards it."""
        return bool(self.clients or self.forwarded.guests)

    def carry(self, out: list[Instruction]) -> list[Instruction]:
        """Translate what the machine sends to these clients, and have it handle what they say, until nothing is left;
        return all instructions."""
        result: list[Instruction] = []
        while True:
            for instruction in out:
                if isinstance(instruction, (SendClient, CloseClient, PauseClient, ResumeClient)):
                    client = self.clients.get(instruction.connection)
                    if client is not None:
                        self._instructed(client, instruction, result)
                        continue
                    if self.forwarded.instructed(instruction):
                        continue
                result.append(instruction)
            touched, self._touched = self._touched, {}
            for number, client in touched.items():
                if self.clients.get(number) is client:
                    self._carry_one(number, client, result)
            self.forwarded.send()
            out = self._turn()
            if not out and not self._touched:
                return result

    def _instructed(
        self,
        client: MqttClient,
        instruction: SendClient | CloseClient | PauseClient | ResumeClient,
        result: list[Instruction],
    ) -> None:
        number = instruction.connection
        self._touched[number] = client
        if isinstance(instruction, SendClient):
            if client.home is None:
                client.connection.link.now_us = self._clock.time_us
                client.connection.told(decode_server_frame(instruction.data[4:]))
        elif not isinstance(instruction, CloseClient):
            client.paused = isinstance(instruction, PauseClient)
        elif client.home is not None and not client.connection.link.is_over:
            # Bye has named the home of its session: the client says Hello there.
            assert client.connection.hello is not None, "redirected before Hello"
            self.forwarded.begin(client.event, client.home, encode_frame(client.connection.hello))
            client.paused = False
        else:
            self._close(number, client, result)

    def _close(self, number: int, client: MqttClient, result: list[Instruction]) -> None:
        """Write what is left for a client, and close its socket."""
        _, data = client.connection.take()
        if not client.has_left:
            if data:
                result.append(SendClient(number, data))
            result.append(CloseClient(number))
        del self.clients[number]

    def _carry_one(self, number: int, client: MqttClient, result: list[Instruction]) -> None:
        connection = client.connection
        self._sweep.wake(number)
        frames, data = connection.take()
        if data and not client.has_left:
            self._system.bytes_sent += len(data)
            result.append(SendClient(number, data))
        ends = False
        if connection.link.is_over and not client.is_told:
            client.is_told = True
            frames += [*connection.farewell(), connection.goodbye()]
        elif client.has_left and not connection.waits_to_publish:
            frames += connection.farewell()
            ends = True
        if client.home is not None:
            if frames or ends:
                self.forwarded.say(number, client.home, b"".join(map(encode_frame, frames)), ended=ends)
            if ends or client.is_told:
                self.forwarded.forget(number)
                self._close(number, client, result)
                return
        elif frames:
            if frames[0] is connection.hello:
                self._table.connections[number].begins_anew = connection.begins_anew
            self._take(ClientBytes(number, b"".join(map(encode_frame, frames)), connection.link.now_us))
            self._touched[number] = client
        elif ends:
            self._closed(number)
            if number not in self._table.connections:
                self.clients.pop(number, None)
        is_read = not client.paused and not connection.is_behind
        if is_read != client.is_read and not client.has_left:
            client.is_read = is_read
            result.append(ResumeClient(number) if is_read else PauseClient(number))
