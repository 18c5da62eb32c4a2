"""Keeps the messages that members have left behind, and offers them to their groups until they are taken.

The messages are kept in *parcels*, each of which is a note on disk (`notes.py`). A group's parcels are handled in
order, and the group is in one of three states:

    RESTING    It waits for the next *census*, which asks every connection point for its members of the resting groups.
    ASKING     It waits for the answers. They apply only to the parcels that are older than the census.
    OFFERING   Messages of its first parcel are offered to the chosen members. Once all are taken, the next ones follow.
               If a member has gone, is moving or has no space, the group rests, and then chooses again.

A message is deleted if the census has no member for it, so a census must not miss a member that moves between two
answers. Every such move includes a view change, which therefore abandons the census. An offer outlasts view changes
and recoveries, as the channel does. It is repeated only if one of its two connection points has been replaced.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto

from cluster.config import Config
from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.clients.deletions import Deletions
from cluster.connection_point.hand_back.choice import Candidates
from cluster.connection_point.journal import Journal, Recovered
from cluster.connection_point.notes import Leaver, ParcelNote, PublicationId, remove_note, save_note, stored_notes
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages.hand_back import (
    AskMembers,
    ListedMember,
    MembersListed,
    MessagesTaken,
    OfferMessages,
    SharedMessage,
)
from cluster.messages.ids import SUBSCRIPTION_BITS, SUBSCRIPTION_MASK, slot_of
from cluster.quota import client_may_take

PARCEL_MESSAGES, PARCEL_BYTES = 500, 256 << 10
"""A parcel ends at either limit. Its offers share a stream with the traffic of forwarded clients."""
COMPARISONS = 10_000
"""How many pairs of a message and a member are compared in one step, which bounds its time."""

REST_MS_MAX = 2000
"""A group rests for a quarter of the time since its last progress, up to this, because a census visits all sessions."""

type _Placed = tuple[int, SharedMessage]
"""A message, or a part of it, with the message's index in its parcel."""


class _State(Enum):
    RESTING = auto()
    ASKING = auto()
    OFFERING = auto()


@dataclass(slots=True)
class _Group:
    """A group that has at least one parcel."""

    id: int
    progress_ms: int
    """When a member last had space for a message. After `flow.stall_ms` without any, the messages are overdue."""
    parcels: deque[tuple[int, ParcelNote]] = field(default_factory=deque)  # with their numbers
    bytes: int = 0  # their payloads
    state: _State = _State.RESTING
    rests_until_ms: int = 0
    covered: int = 0
    """The number of the last parcel that is older than the group's census."""
    candidates: Candidates = field(default_factory=lambda: Candidates([]))
    # While OFFERING:
    examined: int = 0  # how many messages of the first parcel were assigned
    unanswered: int = 0  # offers
    untaken: list[_Placed] = field(default_factory=list)


@dataclass(slots=True)
class _Census:
    request: int
    awaited: set[int]  # slots
    members: defaultdict[int, list[ListedMember]] = field(default_factory=lambda: defaultdict(list))  # by group


@dataclass(slots=True)
class _Offer:
    group: _Group
    slot: int
    messages: list[_Placed]
    is_overdue: bool


class Holder:
    def __init__(
        self,
        config: Config,
        clock: Clock,
        membership: Membership,
        channel: PeerChannel,
        journal: Journal,
        deletions: Deletions,
    ) -> None:
        self._stall_ms = config.flow.stall_ms
        self._limit_bytes = config.durable.total_bytes
        self._clock = clock
        self._membership = membership
        self._channel = channel
        self._journal = journal
        self._deletions = deletions
        self.groups: dict[int, _Group] = {}
        self._bytes = 0  # the payloads of all parcels
        self._last_parcel = 0
        self._last_request = 0
        self._census: _Census | None = None
        self._offers: dict[int, _Offer] = {}  # by request
        channel.on_restart.append(self._peer_lost)

    def add(self, leaver: Leaver, messages: Iterable[SharedMessage]) -> None:
        """Take a leaving member's messages. They are on disk with the journal's current batch."""
        for some in _parcels_of(messages):
            if not self._has_space(leaver.group, _size(some)):
                self._report_deleted(leaver, len(some))
                continue
            self._last_parcel += 1
            self._keep(self._last_parcel, parcel := ParcelNote(leaver, some))
            self._journal.write(save_note(_note_id(self._last_parcel), parcel))

    def _has_space(self, group: int, size: int) -> bool:
        held = self.groups[group].bytes if group in self.groups else 0
        limit, used = self._limit_bytes, self._bytes
        return used < limit or client_may_take(size, limit=limit, used=used, held=held)

    def restore(self, recovered: Recovered) -> None:
        for (_, _, number), parcel in sorted(stored_notes(recovered, ParcelNote).items()):
            self._last_parcel = number
            self._keep(number, parcel)

    def _keep(self, number: int, parcel: ParcelNote) -> None:
        id_ = parcel.leaver.group
        if id_ not in self.groups:
            self.groups[id_] = _Group(id_, self._clock.now_ms)
        self.groups[id_].parcels.append((number, parcel))
        self._count(self.groups[id_], _size(parcel.messages))

    def _count(self, group: _Group, size: int) -> None:
        group.bytes += size
        self._bytes += size

    def _new_request(self) -> int:
        self._last_request += 1
        return self._last_request

    def _report_deleted(self, leaver: Leaver, messages: int) -> None:
        if leaver.cause is not None:
            self._deletions.report(leaver.client_id, messages, leaver.cause)

    # The census -------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Begin a census for the groups that have rested long enough."""
        view, now_ms = self._membership.view, self._clock.now_ms
        resting = [one for one in self.groups.values() if one.state is _State.RESTING and now_ms >= one.rests_until_ms]
        if not resting or self._census is not None or view is None or self._membership.recovering:
            return
        for group in resting:
            group.state, group.covered = _State.ASKING, self._last_parcel
            group.rests_until_ms = now_ms + min((now_ms - group.progress_ms) // 4, REST_MS_MAX)
        self._census = _Census(self._new_request(), set(view.connection_points))
        for slot in view.connection_points:
            self._channel.send(slot, AskMembers(self._census.request, {one.id for one in resting}))

    def deadline_ms(self) -> Deadline:
        return soon_if(self.groups)

    def listed(self, slot: int, answer: MembersListed) -> None:
        census = self._census
        if census is None or census.request != answer.request:
            return
        for one in answer.members:
            census.members[one.member.group].append(one)
        census.awaited.remove(slot)
        if not census.awaited:
            self._census = None
            for group in self._asking():
                group.candidates = Candidates(census.members[group.id])
                self._advance(group)

    def _asking(self) -> list[_Group]:
        return [one for one in self.groups.values() if one.state is _State.ASKING]

    def _abandon_census(self) -> None:
        self._census = None
        for group in self._asking():
            group.state = _State.RESTING

    def view_changed(self) -> None:
        self._abandon_census()
        for slot in {one.slot for one in self._offers.values()} - self._membership.known_slots:
            self._peer_lost(slot)

    def _peer_lost(self, slot: int) -> None:
        """Give up the requests to a process that has ended. It may have stored an offer, which is then repeated."""
        self._abandon_census()
        for request in [request for request, one in self._offers.items() if one.slot == slot]:
            self.taken(MessagesTaken(request, 0))

    # Offers -----------------------------------------------------------------------------------------------------------

    def _advance(self, group: _Group) -> None:
        """Offer the group's next messages, after deleting the parcels that nobody needs."""
        group.state = _State.RESTING
        while group.parcels and group.parcels[0][0] <= group.covered:
            _, parcel = group.parcels[0]
            originals = [one for one in group.candidates.members if _is_original(one, parcel.leaver)]
            if originals and not any(one.is_settled for one in originals):
                return  # it is not known yet whether the member will outlast its move
            if group.candidates.members and not originals:
                self._offer(group, parcel)
                return
            self._report_deleted(parcel.leaver, len(parcel.messages))
            self._reduce_first(group, [])

    def _offer(self, group: _Group, parcel: ParcelNote) -> None:
        is_overdue = self._clock.now_ms - group.progress_ms > self._stall_ms
        examined = parcel.messages[: max(1, COMPARISONS // len(group.candidates.members))]
        shares: defaultdict[ListedMember, list[_Placed]] = defaultdict(list)
        unwanted = 0
        for index, message in enumerate(examined):
            parts = group.candidates.assign(message)
            unwanted += not parts
            for member, part in parts:
                shares[member].append((index, part))
        self._report_deleted(parcel.leaver, unwanted)
        group.examined, group.untaken = len(examined), []
        for member, share in shares.items():
            if not (member.is_settled and (member.has_space or is_overdue)):
                group.untaken += share
                continue
            request, slot = self._new_request(), slot_of(member.subscription >> SUBSCRIPTION_BITS)
            self._offers[request] = _Offer(group, slot, share, is_overdue)
            group.state, group.unanswered = _State.OFFERING, group.unanswered + 1
            messages = [message for _, message in share]
            self._channel.send(slot, OfferMessages(request, member.subscription, member.change, messages, is_overdue))
        if not group.unanswered:
            self._end_offers(group)

    def taken(self, answer: MessagesTaken) -> None:
        offer = self._offers.pop(answer.request, None)
        if offer is None:
            return
        group = offer.group
        group.unanswered -= 1
        group.untaken += offer.messages[answer.count :]
        if answer.count and not offer.is_overdue:
            group.progress_ms = self._clock.now_ms
        if not group.unanswered:
            self._end_offers(group)
            if not group.untaken:
                self._advance(group)

    def _end_offers(self, group: _Group) -> None:
        _, parcel = group.parcels[0]
        untaken = [message for _, message in sorted(group.untaken, key=lambda placed: placed[0])]
        group.state = _State.RESTING
        self._reduce_first(group, untaken + parcel.messages[group.examined :])

    def _reduce_first(self, group: _Group, rest: list[SharedMessage]) -> None:
        """Leave only these messages in the group's first parcel."""
        number, parcel = group.parcels[0]
        if rest == parcel.messages:
            return
        self._count(group, _size(rest) - _size(parcel.messages))
        parcel.messages = rest
        self._journal.write(save_note(_note_id(number), parcel) if rest else remove_note(_note_id(number)))
        if not rest:
            group.parcels.popleft()
        if not group.parcels:
            del self.groups[group.id]


def _is_original(listed: ListedMember, leaver: Leaver) -> bool:
    """Return whether the leaver was one side of a move of this member, which has had the same messages."""
    if (original := leaver.copy_of) is None:
        return False
    is_alike = (listed.member.name, listed.subscription & SUBSCRIPTION_MASK) == (original.name, original.number)
    return is_alike and original.instance in (None, listed.instance)


def _parcels_of(messages: Iterable[SharedMessage]) -> Iterator[list[SharedMessage]]:
    parcel: list[SharedMessage] = []
    size = 0
    for message in messages:
        parcel.append(message)
        size += len(message.payload)
        if len(parcel) == PARCEL_MESSAGES or size >= PARCEL_BYTES:
            yield parcel
            parcel, size = [], 0
    if parcel:
        yield parcel


def _size(messages: list[SharedMessage]) -> int:
    return sum(len(one.payload) for one in messages)


def _note_id(parcel: int) -> PublicationId:
    return "", 0, parcel  # no publisher has an empty name
