"""A subscription's policy, which is stored and migrated as one text, and parsed when the subscription is opened.

text                              subscription
-------------------------------   ----------------------------------------------------------------------------
drop_oldest                       an ordinary one, with any queue policy (`language/queue_policy.py`)
block wakes=false                 one that wakes no sources
shared(DIGEST) NAME               a shared one, requested as `shared(NAME)`; its queue uses drop_oldest
block partition 3/12 per truck    a partition of a worker group (`wire/groups.py`)
block buckets ff00                a part of a divided condition (`cluster/conditions/parts.py`); not for clients
"""

from hashlib import blake2b
from typing import NamedTuple

from cluster.errors import PolicyError
from cluster.language.limits import FilterLimits
from cluster.language.queue_policy import BLOCK, DROP_OLDEST, Policy, policy_of
from cluster.mqtt.subscription_text import SHARED
from cluster.rules.parser import parse_key
from cluster.users.permission import Permission
from cluster.wire.frames import PASSIVE, SHARED_POLICY, Subscribe
from cluster.wire.groups import KEY_CHARACTERS, Partition, partition_in

NAME_LENGTH = 1024
"""The maximum length of a group name that is included in the stored policy."""
_PART = "block buckets "


class SharedGroup(NamedTuple):
    id: int
    name: str  # "" if it is too long, or if an earlier release stored the policy
    per: str  # the key by which a member is chosen, or ""


class StoredPolicy(NamedTuple):
    text: str
    blocks: bool = False
    wakes: bool = True
    group: SharedGroup | None = None
    partition: Partition | None = None
    part_buckets: int | None = None

    def shown(self, *, blocks_all: bool, may_block: bool = True) -> str:
        """Return the policy in effect, for operators, who see `wakes` separately. The arguments are the session's."""
        text = self.text if self.wakes else self.text.removesuffix(PASSIVE)
        if not may_block:
            return DROP_OLDEST + text.removeprefix(BLOCK) if self.blocks else text
        return BLOCK if blocks_all and text == DROP_OLDEST else text


_COMMON = {BLOCK: StoredPolicy(BLOCK, blocks=True), DROP_OLDEST: StoredPolicy(DROP_OLDEST)}  # shared to save memory


def parse_policy(text: str) -> StoredPolicy:
    """Parse a stored text. A client's text must go through `requested_policy` instead."""
    if text in _COMMON:
        return _COMMON[text]
    if text.startswith(SHARED_POLICY):
        group, _, name = text.partition(" ")
        return StoredPolicy(text, group=SharedGroup(digest(group), name, _key_in(name)))
    if text.startswith(_PART):
        return part_policy(int(text.removeprefix(_PART), 16))
    return StoredPolicy(text, text.startswith(BLOCK), not text.endswith(PASSIVE), partition=partition_in(text))


def part_policy(buckets: int) -> StoredPolicy:
    return StoredPolicy(f"{_PART}{buckets:x}", blocks=True, part_buckets=buckets)


def shared_policy(asked: str, scope: str) -> StoredPolicy:
    """Return the policy for a request of `shared(NAME)`.

    The digest includes `Permission.group_scope`; otherwise any user could join a group and steal its publications.
    """
    group, name = f"{SHARED_POLICY}{digest(f'{scope} {asked}'):016x})", asked[len(SHARED_POLICY) : -1]
    return parse_policy(f"{group} {name}" if len(name) <= NAME_LENGTH else group)


def requested_policy(frame: Subscribe, permission: Permission, limits: FilterLimits) -> tuple[Policy, StoredPolicy]:
    """Return the queue policy that a client requests, and the policy to store. Raises PolicyError."""
    asked = frame.policy
    if asked.startswith(SHARED_POLICY):
        name = asked[len(SHARED_POLICY) : -1]
        if len(name) > NAME_LENGTH and _key_in(name):  # the stored policy would lose the key
            raise PolicyError(f"a shared subscription with 'per' has at most {NAME_LENGTH} characters")
        return policy_of(DROP_OLDEST), shared_policy(asked, permission.group_scope)
    partition = partition_in(asked)
    if partition and (per := partition.per) and (len(per) > KEY_CHARACTERS or parse_key(per) is None):
        raise PolicyError(f"{per[:32]!r} is not a valid key for a partition")
    queue_policy = policy_of(partition.policy if partition else asked, limits)
    return queue_policy, parse_policy(asked if frame.wakes else asked + PASSIVE)


def _key_in(name: str) -> str:
    """Return the key at the end of a group's name, or "". Names that have no valid key after `per` are just names."""
    group = name.split("/", 2)[1] if name.startswith(SHARED) else name  # MQTT's `$share/GROUP/TOPIC`
    _, per, key = group.rpartition(" per ")
    return key if per and len(key) <= NAME_LENGTH and parse_key(key) is not None else ""


def digest(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest())
