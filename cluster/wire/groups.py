"""What the SDK, the connection points and the coordinator must agree on about worker groups.

A group is a fixed number of *partitions*. Each is an ordinary durable session, `[USER/]$group/NAME/INDEX`, with one
subscription whose policy selects a share of the keys. These sessions are all that is stored about a group, so a group
is recovered, moved and backed up as they are. `coordinator/groups.py` leases the partitions to the members.
"""

import re
from hashlib import blake2b
from typing import Final, NamedTuple

from cluster.wire.frames import PASSIVE, GroupDefinition

NAME: Final = re.compile(r"[A-Za-z0-9._:-]{1,48}")
MARK: Final = "$group/"
PARTITIONS_MAX: Final = 48
"""One partition for each hash bucket of the keys (`rules/keys.py`)."""
PER_PUBLISHER: Final = "publisher()"
KEY_CHARACTERS: Final = 1024
FILTER_CHARACTERS: Final = 200
LEASE_MS: Final = 10_000
"""How long a member may use its partitions after it has sent a heartbeat that was answered."""

_SESSION = re.compile(rf"((?:[^/]+/)?{re.escape(MARK)}{NAME.pattern})/[0-9]{{1,2}}")
_POLICY = re.compile(
    rf"(block|drop_oldest) partition ([0-9]{{1,2}})/([0-9]{{1,2}})( temporary)?(?: per (.+?))?({PASSIVE})?", re.DOTALL
)


class Partition(NamedTuple):
    """The policy of a partition's subscription, such as `block partition 3/12 per truck`."""

    policy: str  # the slow-consumer policy
    number: int
    partitions: int
    durable: bool
    per: str
    wakes: bool

    def __str__(self) -> str:
        options = " temporary" * (not self.durable) + f" per {self.per}" * bool(self.per) + PASSIVE * (not self.wakes)
        return f"{self.policy} partition {self.number}/{self.partitions}{options}"

    @property
    def bucket_range(self) -> range:
        """The hash buckets of the partition's keys."""
        return range(self.number, PARTITIONS_MAX, self.partitions)

    @property
    def buckets(self) -> int:
        """The same buckets, with one bit for each."""
        return sum(1 << bucket for bucket in self.bucket_range)

    def definition(self, filter: str) -> GroupDefinition:
        """Return the definition of the partition's group."""
        return GroupDefinition(abridged(filter), self.per, self.partitions, self.durable, self.policy, self.wakes)


def abridged(filter: str) -> str:
    """Replace the end of a long filter by its digest, because a group's filter is sent every second."""
    if len(filter) <= FILTER_CHARACTERS:
        return filter
    return f"{filter[: FILTER_CHARACTERS - 20]}... {blake2b(filter.encode(), digest_size=8).hexdigest()}"


def partition_in(policy: str) -> Partition | None:
    """Parse a subscription's policy, or return None if it is not that of a partition."""
    found = _POLICY.fullmatch(policy)
    if found is None or not int(found[2]) < int(found[3]) <= PARTITIONS_MAX:
        return None
    return Partition(found[1], int(found[2]), int(found[3]), not found[4], found[5] or "", not found[6])


def group_of(client_id: str) -> str:
    """Return the id of the group, `[USER/]$group/NAME`, if this is the client id of a partition, and otherwise ""."""
    found = _SESSION.fullmatch(client_id) if MARK in client_id else None
    return "" if found is None else found[1]


def group_name(group_id: str) -> str:
    return group_id.rpartition("/")[2]


def disagreement(name: str, existing: GroupDefinition, wanted: GroupDefinition) -> str:
    """Return the error message for a member whose definition differs from its group's."""
    fields = [one for one in existing.__struct_fields__ if getattr(existing, one) != getattr(wanted, one)]
    has, asks = (" and ".join(f"{one}={getattr(side, one)!r}" for one in fields) for side in (existing, wanted))
    advice = "pass replace=True to change it" if fields == ["filter"] else "use another name, or delete the group first"
    return f"group {name!r} has {has}, but this member asks for {asks}; {advice}"
