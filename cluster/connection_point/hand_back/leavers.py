"""Collects the messages of the members that leave shared groups, and passes them to the holder.

    the message is                          in a clean session               in a persistent session
    -------------------------------------   ------------------------------   -------------------------------------
    sent, or waits for the Receive Maximum  the connection's `Exchanges`     the queue, with the stored exchanges
    queued                                  the outbox                       the queue
    on its way from the matchers            a later Deliver                  a later Deliver

For the last kind, a member is remembered after it has left. A departing connection point also waits for a barrier, so
that no such message arrives after it has gone.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from zlib import crc32

import msgspec
import numpy as np

from cluster.connection_point.durable.entries import OwedNotification
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.hand_back.holder import Holder
from cluster.connection_point.notes import Leaver, MemberIdentity
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.marks import matches_of
from cluster.connection_point.routing.changes import PendingChanges
from cluster.connection_point.routing.shared_groups import shared_numbers
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.records import NO_OUTBOX, Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages import ACCESS_POINT, ClientKey, Peer, SubscriptionChange
from cluster.messages.hand_back import SharedMessage
from cluster.messages.ids import SESSION_MASK
from cluster.messages.sessions import Deletion
from cluster.mqtt.connection import MqttConnection
from cluster.mqtt.delivering import published_qos
from cluster.mqtt.packets import TopicRequest
from cluster.mqtt.subscribing import carried_options
from cluster.users.permission import Permission
from cluster.wire.columns import UINT32, pack, unpack
from cluster.wire.mqtt_state import SentMessage

REMEMBERED_MS, REMEMBERED_MAX = 300_000, 100_000
"""How long, and how many, sessions are remembered. A process that holds up a message for so long has been replaced."""

type _Owed = Iterable[tuple[int, SharedMessage]]
"""Messages, each with the number of the subscription that has matched it."""


@dataclass(slots=True)
class FormerMember:
    """The shared subscriptions that a session has left."""

    client_id: str
    permission: Permission
    is_durable: bool
    left_ms: int = 0
    held: dict[int, SubscriptionChange] = field(default_factory=dict)  # by number, like `leavers`
    leavers: dict[int, Leaver] = field(default_factory=dict)

    @property
    def is_copy(self) -> bool:
        """Whether another connection point may get the same notifications, because the session was moving."""
        return any(one.copy_of is not None for one in self.leavers.values())

    def is_matched_in(self, chunk: Chunk) -> bool:
        return not self.leavers.keys().isdisjoint(memoryview(chunk.numbers).cast("I"))

    def without_repeats(self, chunk: Chunk, session: Session | None) -> Chunk:
        """Remove the former subscriptions' matches that their group gets anyway. Every notification remains.

        A client that subscribes again has two subscriptions at the matchers until the old one is removed, and the exit
        point keeps both. `session` is the member's session, unless it has ended.
        """
        if len(chunk.numbers) == len(chunk.matches):  # each notification has one match
            return chunk
        matches = [(row, number) for row, (number, *_) in matches_of(chunk)]
        served: set[tuple[int, int]] = set()  # (notification, group)
        for row, number in matches:
            held = None if session is None or number in self.leavers else session.subscriptions.held.get(number)
            if held is not None and held.member is not None:
                served.add((row, held.member.group))
        keep = []
        for row, number in matches:
            leaver = self.leavers.get(number)
            keep.append(leaver is None or (row, leaver.group) not in served)
            if leaver is not None:
                served.add((row, leaver.group))
        return chunk.with_hits(np.array(keep))

    def as_session(self) -> Session:
        """Return a session with only these subscriptions, for the steps that decide what a member receives."""
        session = Session(None, self.client_id, ClientKey(0), 0, Peer(ACCESS_POINT, 0), NO_OUTBOX, self.permission)
        for number, held in self.held.items():
            session.subscriptions.held[number] = held
        for number in {0, *self.held}:  # number 0 is live by default, so it must always be set
            session.subscriptions.set_live(number, number in self.held)
        return session


class LeavingMembers:
    """Hands back the messages of leaving members.

    Args:
        after_barrier: Calls an action once the notifications in flight have arrived, unless a recovery comes first.
    """

    def __init__(
        self,
        clock: Clock,
        table: ClientTable,
        changes: PendingChanges,
        holder: Holder,
        after_barrier: Callable[[Callable[[], None]], None],
    ) -> None:
        self._clock = clock
        self._table = table
        self._changes = changes
        self._holder = holder
        self._after_barrier = after_barrier
        self.former: OrderedDict[int, FormerMember] = OrderedDict()
        """By session number, in the order of their leaving."""
        self._awaits_barrier = False

    def session_ended(self, session: Session, cause: Deletion, protocol: MqttConnection | None = None) -> None:
        """Hand back the messages of a session that ends here. `protocol` is a clean session's connection."""
        self._leave(session, shared_numbers(session), None if session.residence.is_arriving else cause, protocol)

    def unsubscribed(self, session: Session, number: int) -> None:
        """Hand back the messages of a subscription that is being closed, if it is shared."""
        if session.subscriptions.held[number].member is not None:
            connection = self._table.connection_of(session)
            self._leave(session, [number], "unsubscribed", None if connection is None else connection.endpoint.mqtt)

    def started_clean(self, session: Session) -> None:
        """Hand back a persistent session's messages before a clean start deletes its exchanges, and unsubscribes."""
        if session.durable is not None and (leavers := _leavers_of(session, shared_numbers(session), "ended")):
            self._take_stored(session.durable, leavers, keeps_sent=False)

    def session_moved(self, session: Session, protocol: MqttConnection | None) -> None:
        """Keep the messages that leave with a clean session's socket, in case the socket does not arrive."""
        self._leave(session, shared_numbers(session), None, protocol)

    def arrived(self, former: FormerMember, chunk: Chunk) -> None:
        """Hand back notifications that were matched before their member left."""
        self._hand_back(former.leavers, _owed_in([chunk]))

    def _leave(
        self, session: Session, numbers: Collection[int], cause: Deletion | None, protocol: MqttConnection | None
    ) -> None:
        """Hand back these subscriptions' messages. Without a `cause`, the session is one side of a move."""
        if not (leavers := _leavers_of(session, numbers, cause)):
            return
        self._remember(session, leavers)
        subscriptions = session.subscriptions
        # From now on, notifications for these subscriptions go to `arrived`, and no longer to the queue.
        subscriptions.closed_any = True
        for number in leavers:
            subscriptions.set_live(number, False)
        if session.durable is not None:
            # A client that has unsubscribed must still be able to complete its exchanges [3.10.4-3].
            self._take_stored(session.durable, leavers, keeps_sent=cause == "unsubscribed")
            return
        buffered = [] if session.arrival is None else session.arrival.buffer or []
        sent, unsent = ([], []) if protocol is None else protocol.shared_messages(leavers)
        self._hand_back(_uncounted_if_connected(leavers), sent)
        self._hand_back(leavers, [*unsent, *_owed_in(session.outbox.matching(leavers) + buffered)])
        if protocol is not None and cause is not None:  # a connection that moves keeps its messages
            protocol.give_up_shared(leavers)
        session.outbox.keep(subscriptions.live)

    def _remember(self, session: Session, leavers: Mapping[int, Leaver]) -> None:
        key = session.key & SESSION_MASK
        former = self.former.setdefault(
            key, FormerMember(session.client_id, session.permission, session.queue.is_durable)
        )
        self.former.move_to_end(key)
        former.left_ms, former.permission = self._clock.now_ms, session.permission
        for number, leaver in leavers.items():
            former.held[number], former.leavers[number] = session.subscriptions.held[number], leaver
        if len(self.former) > REMEMBERED_MAX:
            self.former.popitem(last=False)

    def subscribed(self, session: Session, number: int) -> None:
        """Forget a former subscription whose number is used again."""
        if (former := self.former.get(session.key & SESSION_MASK)) is not None:
            former.held.pop(number, None)
            former.leavers.pop(number, None)

    def _take_stored(self, durable: DurableSession, leavers: Mapping[int, Leaver], *, keeps_sent: bool) -> None:
        exchanges: defaultdict[int, list[SentMessage]] = defaultdict(list)  # by position
        if durable.mqtt is not None:
            durable.mqtt.list_range()
            for exchange in durable.mqtt.sent.values():
                exchanges[exchange.position].append(exchange)
        options = {number: carried_options(durable.subscriptions[number].filter) for number in leavers}
        sent, unsent = [], []
        for entry in durable.queue.entries.matching(leavers.keys()):
            numbers = unpack(UINT32, entry.numbers)
            leaving = [number for number in numbers if number in leavers]
            message = SharedMessage(entry.run, entry.sequence, entry.payload)
            was_sent = durable.progress.may_be_at_client(entry.position)
            if was_sent:
                begun = exchanges[entry.position]
                sent += [(number, message) for number in leaving if _may_pass_on(entry, options[number], begun)]
            else:
                unsent += [(number, message) for number in leaving]
            if not (was_sent and keeps_sent):
                durable.settlement.narrow(entry, pack(UINT32, [one for one in numbers if one not in leavers]))
        self._hand_back(_uncounted_if_connected(leavers), sent)
        self._hand_back(leavers, unsent)

    def _hand_back(self, leavers: Mapping[int, Leaver], owed: _Owed) -> None:
        by_leaver: defaultdict[Leaver, list[SharedMessage]] = defaultdict(list)
        for number, message in owed:
            leaver = leavers.get(number)
            if leaver is not None and (leaver.copy_of is None or published_qos(message.payload) == 1):
                by_leaver[leaver].append(message)
        for leaver, messages in by_leaver.items():
            self._holder.add(leaver, messages)

    # Forgetting -------------------------------------------------------------------------------------------------------

    def expire(self) -> None:
        while self.former and self._clock.now_ms - next(iter(self.former.values())).left_ms > REMEMBERED_MS:
            self.former.popitem(last=False)

    def delays_departure(self) -> bool:
        """Return whether messages wait for their groups or may still arrive, and begin to wait for the latter."""
        if self.former and self._changes.settled and not self._awaits_barrier:
            self._awaits_barrier = True
            self._after_barrier(partial(self._flushed, list(self.former)))
        return bool(self.former or self._holder.groups)

    def _flushed(self, keys: list[int]) -> None:
        self._awaits_barrier = False
        for key in keys:
            self.former.pop(key, None)

    def recover(self) -> None:
        self._awaits_barrier = False


def _leavers_of(session: Session, numbers: Collection[int], cause: Deletion | None) -> dict[int, Leaver]:
    leavers = {}
    for number in numbers:
        member = session.subscriptions.held[number].member
        assert member is not None, "not a shared subscription"
        if not member.group:  # a partition of a worker group, or a part of a condition
            continue
        if cause is None:
            instance = session.instance if session.durable is None else None  # a durable copy gets it with the cut
            leavers[number] = Leaver(
                member.group, session.client_id, None, MemberIdentity(member.name, number, instance)
            )
        else:
            leavers[number] = Leaver(member.group, session.client_id, cause)
    return leavers


def _uncounted_if_connected(leavers: Mapping[int, Leaver]) -> dict[int, Leaver]:
    """Return the leavers for sent messages. If the client has only unsubscribed, their deletion is no loss."""
    return {
        number: msgspec.structs.replace(one, cause=None) if one.cause == "unsubscribed" else one
        for number, one in leavers.items()
    }


def _may_pass_on(entry: OwedNotification, options: TopicRequest | None, exchanges: list[SentMessage]) -> bool:
    """Return whether another member may get a notification that a persistent session may have sent."""
    if options is None:  # not an MQTT subscription
        return True
    match min(published_qos(entry.payload), options.qos):
        case 0:
            return False
        case 1:  # the notification outlasts its PUBACK if it has further copies, or the socket is full
            copy = crc32(options.topic_filter.encode())
            return not any(one.copy == copy and not one.due for one in exchanges)
        case _:  # a PUBLISH with QoS 2 is sent only once its exchange is stored
            return not exchanges


def _owed_in(chunks: Iterable[Chunk]) -> _Owed:
    for chunk in chunks:
        messages = [
            SharedMessage(chunk.runs[run], sequence, payload) for run, sequence, payload in chunk.publications()
        ]
        for row, (number, *_) in matches_of(chunk):
            yield number, messages[row]
