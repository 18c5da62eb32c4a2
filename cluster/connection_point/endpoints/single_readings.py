"""The loop over a round's reads, which accepts the devices' single readings itself.

A *single reading* is one plain PUBLISH (`mqtt/plain_reading.py`) from a client that has nothing queued or
in flight, which also limits a client to one per round. It needs no frame and no turn, and has the same effect as in
`PublicationIntake.publish`. Every other read goes to its endpoint, in order.

Most of a reading's cost is the first access to each of its device's objects. The loop therefore uses few of them, and
updates what all devices share once per round. The retained readings are stored in a second loop, before any other read
is handled, because two short loops miss the processor's caches less often than one long one.
"""

import struct
from collections.abc import Iterable

from cluster.connection_point.endpoints.mqtt_clients import MqttClients, MqttEndpoint
from cluster.connection_point.parts import Parts
from cluster.connection_point.routing.forwarder import Taken
from cluster.connection_point.state.records import Session
from cluster.helpers import fast_paths
from cluster.messages import ClientBytes, Run
from cluster.mqtt.plain_reading import READING_HEADS
from cluster.mqtt.publishing import retained_key
from cluster.wire.results import NAME_ATTRIBUTE

_pack_length = struct.Struct("<I").pack


def accept_reads(reads: Iterable[ClientBytes], parts: Parts, clients: MqttClients) -> None:
    """Accept the single readings among these reads, and pass the others to the clients' endpoints."""
    sockets, clock, intake = parts.connections.sockets, parts.clock, parts.publication_intake
    heads = READING_HEADS if fast_paths.ENABLED and not parts.membership.recovering else ()
    now_ms, next_tick = clock.now_ms, clients.next_tick
    remember, forwarder = parts.recent.accepted.append, parts.forwarder
    retained: list[tuple[Session, Taken, str]] = []
    accepted = accepted_bytes = read_bytes = 0
    for number, data, now_us in reads:
        endpoint = sockets.get(number)
        if endpoint is None:  # the socket is already being closed
            continue
        clock.time_us = now_us
        if not (
            data[:1] in heads
            and type(endpoint) is MqttEndpoint
            and (session := (connection := endpoint.connection).session) is not None
            and not (connection.backlog or connection.traces)
            and connection.full_ms is None
            and (not connection.publishes_after or parts.journal.has(connection.publishes_after))
            and not (state := session.publications).unacknowledged
            and (sequence := state.next_sequence) is not None
            and sequence <= state.credit_upto
            and (reading := endpoint.mqtt.take_reading(data, sequence, now_us, next_tick))
        ):
            if retained:
                intake.retain_readings(retained)
                retained.clear()
            endpoint.received(data)
            continue
        packet, attributes, payload = reading
        size = len(payload)
        connection.heard_ms, state.next_sequence = now_ms, sequence + 1
        state.flight_bytes += size
        if state.budget is not None:
            state.budget.publish(1, size, now_ms)
        if packet.qos or packet.retain:
            state.awaited, can_wait = sequence, False
        else:
            can_wait = state.unreported_bytes + size < state.granted_window_bytes and sequence < state.credit_upto
        run = Run(
            session.client_id,  # publisher
            session.instance,
            state.key,  # client
            sequence,  # first_sequence
            1,  # count
            now_us,  # time_us
            False,  # stored
            0,  # published_us
            sequence - 1,  # settled: nothing earlier is in flight, and an MQTT connection never resends a frame
            can_wait,
            True,  # is_single_reading
            state.home,
        )
        if session.permission.leaves_unchanged(attributes) and NAME_ATTRIBUTE not in attributes:
            taken = (run, _pack_length(size), payload, size)
        else:
            taken = (run, *intake.authorized(session, sequence, _pack_length(size), payload), size)
        state.unacknowledged.append(taken)
        remember(run)
        session.traffic.published += 1
        if packet.retain:
            retained.append((session, taken, retained_key(packet.topic)))
        elif intake.unstored.held:  # one may be from this client's previous connection
            intake.unstored.forward(session, taken)
        else:
            forwarder.publish(session.access_point, taken)
        accepted += 1
        accepted_bytes += size
        read_bytes += len(data)
    intake.retain_readings(retained)
    if accepted:
        parts.counters["accepted"] += accepted
        parts.counters["mqtt_messages"] += accepted
        intake.credit.pool_bytes += accepted_bytes
        clients.system_topics.bytes_received += read_bytes
