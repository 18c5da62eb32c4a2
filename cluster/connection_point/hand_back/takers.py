"""Answers a holder: lists this connection point's members of shared groups, and queues the messages offered to them."""

from functools import partial

from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.journal import Journal
from cluster.connection_point.queue.chunk import Chunk
from cluster.connection_point.queue.guard import Guard
from cluster.connection_point.rules.audience import addressed, without_internal
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.messages.hand_back import (
    AskMembers,
    ListedMember,
    MembersListed,
    MessagesTaken,
    OfferMessages,
    SharedMessage,
)
from cluster.messages.ids import SESSION_MASK, SUBSCRIPTION_BITS, SUBSCRIPTION_MASK
from cluster.wire.columns import UINT32, UINT64, pack


class Takers:
    def __init__(self, table: ClientTable, channel: PeerChannel, journal: Journal) -> None:
        self._table = table
        self._channel = channel
        self._journal = journal

    def list_members(self, holder: int, request: AskMembers) -> None:
        members = [
            ListedMember(
                held.subscription,
                held.change,
                held.normal_form,
                held.member,
                session.instance,
                is_settled=_is_settled(session),
                has_space=_has_space(session, number),
            )
            for session in self._table.sessions.values()
            if session.subscriptions.shared_any
            for number, held in session.subscriptions.held.items()
            if held.member is not None and held.member.group in request.groups and held.normal_form is not None
        ]
        self._channel.send(holder, MembersListed(request.request, members))

    def take(self, holder: int, offer: OfferMessages) -> None:
        """Queue as many of the offered messages as fit, unless the member has changed since it was listed."""
        key, number = offer.subscription >> SUBSCRIPTION_BITS & SESSION_MASK, offer.subscription & SUBSCRIPTION_MASK
        session = self._table.sessions.get(key)
        held = None if session is None else session.subscriptions.held.get(number)
        if session is None or held is None or held.change != offer.change or not _is_settled(session):
            self._channel.send(holder, MessagesTaken(offer.request, 0))
            return
        count = 0
        for message in offer.messages:
            if not (offer.is_overdue or _has_space(session, number)):
                break
            if len(chunk := _permitted(session, _chunk_of(message, number))):
                session.queue.push(chunk)
            count += 1
        self._table.touched[key] = session
        reply = partial(self._channel.send, holder, MessagesTaken(offer.request, count))
        if session.durable is None:
            reply()
        else:
            self._journal.then(reply)  # the holder deletes its stored copy when it gets the reply


def _is_settled(session: Session) -> bool:
    return session.residence.is_home and not session.subscriptions.outdated


def _has_space(session: Session, number: int) -> bool:
    """Return whether the queue is less than half full. The other half is left for live messages."""
    if session.durable is None:
        return session.outbox.half_fits(*session.outbox.unsent())
    return not session.durable.unsettled or session.durable.space(number) > 0


def _permitted(session: Session, chunk: Chunk) -> Chunk:
    """Return what the session may receive of a message that its filter matches."""
    chunk = without_internal(session, chunk)
    if len(chunk) and not session.permission.unrestricted_receive:
        chunk = Guard(session.permission).admitted(chunk)  # a split message may have further readings
    return addressed(session, chunk) if len(chunk) else chunk


def _chunk_of(message: SharedMessage, number: int) -> Chunk:
    return Chunk(
        runs=[message.run],
        run=pack(UINT32, [0]),
        sequence=pack(UINT64, [message.sequence]),
        lengths=pack(UINT32, [len(message.payload)]),
        matches=pack(UINT32, [1]),
        numbers=pack(UINT32, [number]),
        payload=message.payload,
    )
