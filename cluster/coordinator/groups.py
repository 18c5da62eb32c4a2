"""Leases the partitions of worker groups (`wire/groups.py`) to their members.

Each heartbeat lists the partitions that a member holds, and its reply lists those that the member should hold. A
partition has one owner, and gets the next only when the owner no longer lists it or is dead. So a member finishes its
current notification before another continues with the same key. A member is dead when its lease has run out, or when
its client has been logged out for GONE_MS. In both cases a member that still runs has stopped using its partitions.

Nothing here is stored. A restarted coordinator learns the groups from the connection points, and the owners from their
heartbeats. It gives out no other stored partition until the leases of its predecessor have run out.

A joining member can replace the group's filter. The earlier members are then *outdated* and get no share, so every
partition moves to a member that has the new filter, and that member updates the partition's subscription.

No notification depends on a lease for its delivery or its `redelivered` flag. The durable sessions guarantee those.
"""

from collections import Counter
from dataclasses import dataclass, field

from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from cluster.coordinator.shared import SharedState
from cluster.errors import RefusedError
from cluster.helpers.deadlines import NO_DEADLINE, Deadline
from cluster.helpers.quantities import duration_text
from cluster.messages import CONNECTION_POINT, Log, Peer, Send
from cluster.messages.documents import GroupStatus
from cluster.messages.groups import EndPartition, FromMember, PartitionsStored, StoredPartition, ToMember
from cluster.users.names import owner_of
from cluster.wire.frames import GroupAction, GroupAssignment, GroupDefinition, GroupHeartbeat
from cluster.wire.groups import LEASE_MS, MARK, PARTITIONS_MAX, disagreement, group_name, group_of, partition_in

GONE_MS = 2000
"""How long a member that has lost its connection keeps its partitions, in case it reconnects."""
MARGIN_MS = 1000  # added to a lease, because the coordinator's clock advances only with its ticks
CHECK_MS = 250
MEMBERS_MAX = 256
"""The most members of one group, and the most memberships of one client."""

MemberId = tuple[str, int, int]  # client id, instance, and the member's number within its client


@dataclass(slots=True)
class _Member:
    peer: Peer  # the connection point of its latest heartbeat
    definition: GroupDefinition
    serial: int = 0
    heard_ms: int = 0
    online_ms: int = 0  # when its client was last known to be logged in
    action: GroupAction = "pause"
    owned: set[int] = field(default_factory=set)


@dataclass(slots=True)
class _Group:
    """A group that has members."""

    definition: GroupDefinition
    is_new: bool  # whether no partition was stored when its first member came
    was_complete: bool  # whether all were, with their subscription
    members: dict[MemberId, _Member] = field(default_factory=dict)  # oldest first
    created: set[int] = field(default_factory=set)  # the partitions that are known to have their subscription

    @property
    def is_complete(self) -> bool:
        return self.created.issuperset(range(self.definition.partitions))

    def change_filter(self, definition: GroupDefinition) -> None:
        self.is_new &= not self.is_complete  # a failure from now on must not delete the queue
        self.definition, self.was_complete, self.created = definition, False, set()

    def unowned(self) -> set[int]:
        return set(range(self.definition.partitions)).difference(*(one.owned for one in self.members.values()))

    def shares(self) -> Counter[MemberId]:
        """Return how many partitions each member should have. The oldest members get the remainder."""
        actions = {name: one.action for name, one in self.members.items() if one.definition == self.definition}
        working = [name for name, action in actions.items() if action == "work"]
        working = working or [name for name, action in actions.items() if action == "standby"]
        return Counter(working[number % len(working)] for number in range(self.definition.partitions) if working)


class GroupLeases:
    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._groups: dict[str, _Group] = {}
        self.stored: dict[str, StoredPartition] = {}  # the latest report of each partition and sink's queue
        self._deleting: set[str] = set()
        self._known: set[str] = set()  # just after the start: the groups whose partitions are all accounted for
        self._memberships: Counter[str] = Counter()  # by client id
        self._started_ms = self._checked_ms = shared.now_ms

    def handle(self, peer: Peer, message: FromMember | PartitionsStored) -> None:
        if isinstance(message, PartitionsStored):
            self._record(message.partitions)
            return
        heartbeat, group_id = decode(message.heartbeat, type=GroupHeartbeat), message.group_id
        name = message.client_id, message.instance, heartbeat.member
        if heartbeat.action == "leave":
            self._remove(group_id, name, has_left=True)
            return
        reply = GroupAssignment(heartbeat.member, heartbeat.serial, group_id)  # makes the client ask again
        try:
            if heartbeat.action == "delete":
                left = self._delete(group_id)
                reply = GroupAssignment(
                    heartbeat.member, heartbeat.serial, share=len(left or ()), is_complete=left == []
                )
            elif group := self._groups.get(group_id) or self._begin(group_id, heartbeat):
                self._admit(group, name, peer, heartbeat)
                if heartbeat.serial <= group.members[name].serial:
                    return  # a heartbeat on the client's next connection has overtaken this one
                reply = self._assign(group_id, name, peer, heartbeat)
        except RefusedError as error:
            reply = GroupAssignment(heartbeat.member, heartbeat.serial, refusal=error.reason)
        self._send(peer, name, reply)

    def _record(self, reports: dict[str, StoredPartition]) -> None:
        """Store the reports, and log each group whose expiry a member has lowered."""
        lowered = {
            group_id: self._expiry_s(group_id)
            for name, one in reports.items()
            if one.expires_s < self.stored.get(name, one).expires_s and (group_id := group_of(name))
        }
        self.stored |= reports
        for group_id, before_s in lowered.items():
            if (after_s := self._expiry_s(group_id)) < before_s:
                text = f"a member has lowered the expiry of group {group_name(group_id)}"
                self._shared.out.append(Log(f"{text} from {duration_text(before_s)} to {duration_text(after_s)}"))

    def _expiry_s(self, group_id: str) -> int:
        """Return the shortest expiry of a group's stored partitions, or 0."""
        partitions = (self.stored.get(f"{group_id}/{number}") for number in range(PARTITIONS_MAX))
        return min((one.expires_s for one in partitions if one), default=0)

    def _send(self, peer: Peer, name: MemberId, frame: GroupAssignment) -> None:
        self._shared.out.append(Send(peer, ToMember(name[0], name[1], encode(frame))))

    def _sessions(self, group_id: str) -> list[str] | None:
        """Return the client ids of a group's stored partitions, or None if that is not known yet."""
        view, sessions = self._shared.view, self._shared.sessions
        if view is None or not sessions.knows_all(view.connection_points):
            return None
        return list(filter(sessions.stored_at, (f"{group_id}/{number}" for number in range(PARTITIONS_MAX))))

    def _begin(self, group_id: str, heartbeat: GroupHeartbeat) -> _Group | None:
        """Prepare a group for its first member, or return None if the member must ask again. Raises RefusedError."""
        sessions, wanted = self._sessions(group_id), heartbeat.definition
        if sessions is None or group_id in self._deleting or not all(one in self.stored for one in sessions):
            return None
        stored = next(filter(None, (_definition(self.stored[one]) for one in sessions)), wanted)
        if stored == wanted or _replaces(heartbeat, stored):
            was_complete = sum(_definition(self.stored[one]) == wanted for one in sessions) == wanted.partitions
            return self._groups.setdefault(group_id, _Group(wanted, not sessions, was_complete))
        if stored.durable or any(map(self._shared.sessions.find, sessions)):
            raise RefusedError(disagreement(group_name(group_id), stored, wanted), code="group")
        self._delete(group_id)  # the members of this temporary group have died
        return None

    def _admit(self, group: _Group, name: MemberId, peer: Peer, heartbeat: GroupHeartbeat) -> None:
        if name in group.members:
            return
        if heartbeat.definition != group.definition and not _replaces(heartbeat, group.definition):
            raise RefusedError(disagreement(heartbeat.group, group.definition, heartbeat.definition), code="group")
        if max(len(group.members), self._memberships[name[0]]) >= MEMBERS_MAX:
            raise RefusedError(f"a group, and a client, can have at most {MEMBERS_MAX} members", code="group")
        if heartbeat.definition != group.definition:
            group.change_filter(heartbeat.definition)
        group.members[name] = _Member(peer, heartbeat.definition)
        self._memberships[name[0]] += 1

    def _assign(self, group_id: str, name: MemberId, peer: Peer, heartbeat: GroupHeartbeat) -> GroupAssignment:
        group = self._groups[group_id]
        member = group.members[name]
        before = member.action, member.owned
        member.peer, member.serial, member.action = peer, heartbeat.serial, heartbeat.action
        member.heard_ms = member.online_ms = self._shared.now_ms
        member.owned = (member.owned | group.unowned()).intersection(heartbeat.held)
        is_outdated = member.definition != group.definition
        for number in set() if is_outdated else member.owned.intersection(heartbeat.ready) - group.created:
            group.created.add(number)
            if stored := self.stored.get(client_id := f"{group_id}/{number}"):  # its next report can take a second
                self.stored[client_id] = replace(stored, filter=group.definition.filter)
        if group.is_new or group.is_complete:
            self._known.add(group_id)
        free = group.unowned() if self._knows_owners(group_id) else group.unowned() & group.created
        share = group.shares()[name]
        assigned = [*sorted(member.owned), *sorted(free)][:share]
        member.owned.update(assigned)
        if before != (member.action, member.owned):
            self._prompt(group, name)
        is_complete, expiry_s = group.was_complete or group.is_complete, self._expiry_s(group_id)
        return GroupAssignment(
            heartbeat.member, heartbeat.serial, group_id, assigned, share, is_complete, "", is_outdated, expiry_s
        )

    def _knows_owners(self, group_id: str) -> bool:
        """Return False while a member may still have a lease from the previous coordinator."""
        return group_id in self._known or self._shared.now_ms - self._started_ms > LEASE_MS

    def _prompt(self, group: _Group, cause: MemberId) -> None:
        """Ask the members that have too many or too few partitions for an early heartbeat."""
        shares = group.shares()
        for name, member in group.members.items():
            if name != cause and len(member.owned) != shares[name]:
                self._send(member.peer, name, GroupAssignment(name[2], 0))

    def _remove(self, group_id: str, name: MemberId, *, has_left: bool) -> None:
        group = self._groups.get(group_id)
        if group is None or group.members.pop(name, None) is None:
            return
        self._memberships[name[0]] -= 1
        definitions = [one.definition for one in group.members.values()]
        if definitions and group.definition not in definitions and not (group.created or group.was_complete):
            group.change_filter(definitions[-1])  # the new filter was refused, or its member has died
        self._prompt(group, name)
        if not group.members:
            del self._groups[group_id]
            # A member that is taken for dead may return, so its temporary group is left to expire.
            has_failed_to_start = group.is_new and not group.is_complete
            if has_left and (has_failed_to_start or not group.definition.durable):
                self._delete(group_id)

    def _delete(self, group_id: str) -> list[str] | None:
        """Start deleting a group, and return its remaining `_sessions`. Raises RefusedError."""
        if (group := self._groups.get(group_id)) and group.members:
            client_id, *_ = next(iter(group.members))
            reason = f"group {group_name(group_id)!r} has members, such as {client_id!r}; stop them before deleting it"
            raise RefusedError(reason, code="group")
        sessions = self._sessions(group_id)
        if sessions and self._knows_owners(group_id):
            self._deleting.add(group_id)
        return sessions

    def tick(self) -> None:
        shared, now_ms = self._shared, self._shared.now_ms
        if now_ms - self._checked_ms < CHECK_MS:
            return
        self._checked_ms = now_ms
        if now_ms - self._started_ms > LEASE_MS:
            self._known.clear()
        for group_id, group in list(self._groups.items()):
            for name, member in list(group.members.items()):
                if shared.recovery is not None:  # the member may have no way to send a heartbeat
                    member.heard_ms = member.online_ms = now_ms
                elif shared.sessions.find(name[0]) is not None:
                    member.online_ms = now_ms
                if now_ms - member.heard_ms > LEASE_MS + MARGIN_MS or now_ms - member.online_ms > GONE_MS:
                    self._remove(group_id, name, has_left=False)
        self._groups = {group_id: group for group_id, group in self._groups.items() if group.members}
        self._memberships = +self._memberships
        self.stored = {name: one for name, one in self.stored.items() if shared.sessions.stored_at(name)}
        for group_id in sorted(self._deleting):
            if (sessions := self._sessions(group_id)) == []:
                self._deleting.remove(group_id)
            for client_id in sessions or ():
                home = Peer(CONNECTION_POINT, shared.sessions.stored_at(client_id)[-1])
                shared.out.append(Send(home, EndPartition(client_id)))

    def deadline_ms(self) -> Deadline:
        return self._checked_ms + CHECK_MS if self._groups or self._deleting else NO_DEADLINE

    def status(self) -> list[GroupStatus]:
        definitions = {group_of(name): found for name, one in self.stored.items() if (found := _definition(one))}
        definitions.pop("", None)  # the queues of sinks
        definitions |= {group_id: group.definition for group_id, group in self._groups.items()}
        rows: list[GroupStatus] = []
        for group_id, definition in sorted(definitions.items()):
            stored = [one for at in range(definition.partitions) if (one := self.stored.get(f"{group_id}/{at}"))]
            members = self._groups[group_id].members if group_id in self._groups else {}
            rows.append(
                {
                    "name": group_name(group_id),
                    "user": "" if group_id == MARK + group_name(group_id) else owner_of(group_id),
                    "filter": definition.filter,
                    "per": definition.per,
                    "durable": definition.durable,
                    "partitions": definition.partitions,
                    "backlog": sum(one.backlog for one in stored),
                    "backlog_age_s": max((one.backlog_age_s for one in stored), default=0),
                    "members": [
                        {"client_id": name[0], "partitions": sorted(one.owned)} for name, one in members.items()
                    ],
                }
            )
        return rows


def _replaces(heartbeat: GroupHeartbeat, existing: GroupDefinition) -> bool:
    return heartbeat.replaces and replace(existing, filter=heartbeat.definition.filter) == heartbeat.definition


def _definition(stored: StoredPartition) -> GroupDefinition | None:
    partition = partition_in(stored.policy)
    return None if partition is None else partition.definition(stored.filter)
