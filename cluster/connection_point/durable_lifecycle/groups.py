"""Connects worker groups to the coordinator: relays the members' heartbeats, and reports and ends partitions."""

from collections.abc import Callable, Mapping

from msgspec.msgpack import decode, encode

from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.durable_lifecycle.durable_sessions import DurableSessions
from cluster.connection_point.durable_lifecycle.retiring import RetiringQueue
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Refusal, Session
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.table import ClientTable
from cluster.messages import COORDINATOR_PEER, Send
from cluster.messages.groups import EndPartition, FromMember, PartitionsStored, StoredPartition, ToMember
from cluster.users.names import prefix_of
from cluster.wire.frames import GroupAssignment, GroupHeartbeat
from cluster.wire.groups import FILTER_CHARACTERS, KEY_CHARACTERS, MARK, NAME, PARTITIONS_MAX, abridged
from cluster.wire.sink_queues import RETIRING_VARIABLE


class GroupRelay:
    def __init__(
        self,
        clock: Clock,
        table: ClientTable,
        out: Output,
        resident: ResidentSessions,
        sessions: DurableSessions,
        after_barrier: Callable[[Callable[[], None]], None],
    ) -> None:
        self._clock = clock
        self._after_barrier = after_barrier
        self._retiring: dict[DurableSession, RetiringQueue] = {}
        self._table = table
        self._out = out
        self._resident = resident
        self._sessions = sessions

    def heartbeat(self, session: Session, frame: GroupHeartbeat) -> None:
        """Pass a heartbeat to the coordinator. Raises Refusal."""
        asked = frame.definition
        if not (
            NAME.fullmatch(frame.group)
            and max(1, len(frame.held), len(frame.ready)) <= asked.partitions <= PARTITIONS_MAX
            and len(asked.filter + asked.policy) <= 2 * FILTER_CHARACTERS
            and len(asked.per) <= KEY_CHARACTERS
        ):
            raise Refusal("malformed", "GroupHeartbeat has an invalid name or definition")
        # A group belongs to its user, whose permission applies to the partitions as to any of the user's sessions.
        owner = f"{prefix_of(session.permission.user)}/" if session.permission.user else ""
        message = FromMember(owner + MARK + frame.group, session.client_id, session.instance, encode(frame))
        self._out.append(Send(COORDINATOR_PEER, message))

    def handle(self, message: ToMember | EndPartition) -> None:
        if isinstance(message, ToMember):
            session = self._table.by_client_id.get(message.client_id)
            if session is not None and session.instance == message.instance and session.greeting is None:
                self._out.write(session, decode(message.assignment, type=GroupAssignment))
        elif (durable := self._resident.find(message.client_id)) is not None:
            session = self._table.sessions[durable.number]
            if durable.residence.may_end and not (durable.is_connected or self._sessions.awaits(session)):
                self._sessions.end(session, "deleted")

    def sessions_for(self, slots: Mapping[str, int]) -> list[tuple[Session, int]]:
        """Return the partitions that are to move, each with its slot."""
        wanted = filter(None, map(self._resident.partitions.get, slots))
        able = [one for one in wanted if one not in self._retiring]
        return [(self._table.sessions[one.number], slots[one.client_id]) for one in able]

    def report(self) -> None:
        partitions, sessions = self._resident.partitions, self._table.sessions
        self._retiring = {
            one: self._retiring.get(one) or RetiringQueue(sessions[one.number], self._clock, self._after_barrier)
            for one in partitions.values()
            if RETIRING_VARIABLE in one.context
        }
        drained = {one for one, queue in self._retiring.items() if queue.advance()}
        if stored := {client_id: _stored(one, one in drained, self._clock) for client_id, one in partitions.items()}:
            self._out.append(Send(COORDINATOR_PEER, PartitionsStored(stored)))


def _stored(durable: DurableSession, is_drained: bool, clock: Clock) -> StoredPartition:
    held = next(iter(durable.subscriptions.values()), None)
    if held is None:
        return StoredPartition("", "", durable.unsettled, expires_s=durable.expires_s)
    oldest = durable.queue.entries.oldest or next(iter(durable.paused.entries.values()), None)
    return StoredPartition(
        abridged(held.filter),
        held.policy.text,
        durable.unsettled,
        is_drained,
        backlog_age_s=0 if oldest is None else max(clock.time_us - oldest.run[2], 0) // 1_000_000,
        away_s=0 if durable.detached_ms is None else (clock.now_ms - durable.detached_ms) // 1000,
        expires_s=durable.expires_s,
    )
