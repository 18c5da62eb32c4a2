"""Picks one matching member of each shared subscription group to receive a publication.

Each member has its own subscription, filter and permission at the matchers. The exit point chooses because it is the
first to see all matches. It keeps no state, since the matchers' results identify the members.

Connected members are preferred. Rendezvous hashing decides among them, so a retransmitted publication reaches the same
member; round-robin would need a counter that survives crashes. For a condition's result, members that subscribe to the
result and may receive it take precedence, because the connection point would drop it for any other. All readings
of a split message rank the members alike, so that one member gets the message.

A group with a key (`per`) ranks its members by the publication's key instead, so a key stays with one member for as
long as the members do. The matchers choose among the parts of a condition or worker group (`matcher/divided.py`).

One client id can have several members. A moving session exists at two connection points, and both need the publication.
A session that has ended stays at the matchers until its end is on disk, and hands back what it still gets. If the
client has a new session by then, only one of the two may get a publication, or the group would get it twice.

A *hit* is one match of a publication and a subscription. The *draw* is the hash of the publication or its key. Among
equally preferred members, the one with the highest hash of the draw and its own name wins.
`keep_one_member` handles small batches, and `chosen_hits` makes the same choice with numpy.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any
from zlib import crc32

import msgspec
import numpy as np

from cluster.conditions.asking import accepts_result
from cluster.exit_point.matched import Found
from cluster.messages import SUBSCRIPTION_BITS, GroupMember, Result, Run
from cluster.rules.keys import Key, Per
from cluster.rules.parser import parse_key
from cluster.wire.columns import U64, UINT32, Column, pack, unpack
from cluster.wire.draws import draw_of_key, draws_of, mixed, rank, seed_of, weight
from cluster.wire.results import PUBLISHER_PREFIX

_attributes = msgspec.msgpack.Decoder(dict[str, Any]).decode


def members_of(answers: Iterable[Result]) -> dict[int, GroupMember]:
    """Return the shared group members in these results, by subscription id."""
    return {id_: member for answer in answers if answer.members for id_, member in answer.members.items()}


def keep_one_member(runs: list[Run], found: Found, members: Mapping[int, GroupMember]) -> None:
    """Remove matches from `found` so that each publication goes to one member per shared group."""
    sharing = {subscription >> SUBSCRIPTION_BITS for subscription in members}
    first = 0
    for run in runs:
        is_result = run.publisher.startswith(PUBLISHER_PREFIX)
        for offset, draw in enumerate(draws_of(run)):
            if first + offset in found:
                payload, clients = found[first + offset]
                result = _attributes(payload) if is_result and clients else None
                key_of = partial(_key, payload=payload, publisher=run.publisher)
                _choose(clients, sharing, members, draw, result, key_of)
        first += run.count


def _choose(
    clients: dict[int, bytes],
    sharing: set[int],
    members: Mapping[int, GroupMember],
    draw: int,
    result: dict[str, Any] | None,
    key_of: Callable[[Per | None], Key | None],
) -> None:
    """Keep one member per shared group in one publication's matches, modifying `clients` in place.

    `sharing` holds the clients that belong to a group. `result` holds the attributes if a condition published them.
    `key_of` returns the publication's key for a parsed `per`. `draw` is the publication's hash for the ranking.
    """
    groups: defaultdict[int, list[tuple[int, int, GroupMember]]] = defaultdict(list)
    kept: defaultdict[int, list[int]] = defaultdict(list)  # subscription numbers by client
    keys: dict[str, Key | None] = {}  # by `per`
    for client in sorted(sharing.intersection(clients)):
        for number in unpack(UINT32, clients.pop(client)):
            member = members.get(client << SUBSCRIPTION_BITS | number)
            if member is not None and member.per and member.per not in keys:
                keys[member.per] = key_of(parse_key(member.per))
            if member is None:
                kept[client].append(number)
            else:
                groups[member.group].append((client, number, member))
    for matching in groups.values():
        _, _, first_member = matching[0]
        key = keys.get(first_member.per)
        group_draw = draw if key is None else draw_of_key(key)
        chosen = max((member for _, _, member in matching), key=partial(_preference, draw=group_draw, result=result))
        for client, number, member in matching:
            if _is_same_session(member, chosen):
                kept[client].append(number)
    clients.update((client, pack(UINT32, numbers)) for client, numbers in kept.items())


def _preference(
    member: GroupMember, draw: int, result: dict[str, Any] | None
) -> tuple[bool, tuple[bool, bool, int], tuple[int, int]]:
    return result is None or accepts_result(member, result), rank(member, draw), _recency(member)


def _recency(member: GroupMember) -> tuple[int, int]:
    """Return the order among the sessions of one client id, in which the newest is the greatest."""
    return member.login_us, member.session


def _is_same_session(one: GroupMember, other: GroupMember) -> bool:
    """Return whether two members may be one session. A copy that does not know its session yet may be any."""
    return one.name == other.name and (one.session == other.session or 0 in (one.session, other.session))


def chosen_hits(
    subscription: Column,
    place: Column,
    members: Mapping[int, GroupMember],
    runs: list[Run],
    run_of: Column,
    sequence_of: Column,
    payloads: Callable[[Column], list[bytes]],
) -> Column:
    """Return a mask of the matches to deliver: ordinary ones, and those of each shared group's chosen member.

    `subscription` and `place` (the batch position) have one entry per hit. `run_of`, `sequence_of` and `payloads` map
    batch positions to run indexes, sequences and payloads.
    """
    member_ids = sorted(members)
    listed = [members[id_] for id_ in member_ids]
    known = np.array(member_ids)
    # `row` is each hit's index in `listed`. A hit that is not found there is an ordinary one, and is kept.
    row = np.minimum(known.searchsorted(subscription), len(known) - 1)
    kept: Column = known[row] != subscription
    competing = np.flatnonzero(~kept)  # indexes of hits
    if len(competing):
        kept[competing] = _winners(listed, runs, run_of, sequence_of, payloads, row[competing], place[competing])
    return kept


def _winners(
    listed: list[GroupMember],
    runs: list[Run],
    run_of: Column,
    sequence_of: Column,
    payloads: Callable[[Column], list[bytes]],
    row: Column,
    place: Column,
) -> Column:
    """Return a mask of the competing hits that win. `row`, `place` and the arrays made here have one entry per hit."""
    run = run_of[place]
    groups: dict[int, int] = {}
    group = np.array([groups.setdefault(one.group, len(groups)) for one in listed])[row]
    name = np.array([one.name for one in listed], U64)[row]
    # The order of `_choose` as two bits: 2 if the member takes a condition's result, and 1 if it is connected.
    tier = np.array([2 + one.is_connected for one in listed], np.uint8)[row]
    is_result = np.array([one.publisher.startswith(PUBLISHER_PREFIX) for one in runs])[run]
    if hits := np.flatnonzero(is_result).tolist():
        for hit, payload in zip(hits, payloads(place[is_result]), strict=True):
            if not accepts_result(listed[row[hit]], _attributes(payload)):
                tier[hit] -= 2
    draw = _draws(runs, run_of, sequence_of, place)
    if any(one.per for one in listed):
        hashes = _keys_of_hits(listed, runs, run_of, payloads, row, place)
        draw = np.where(hashes, mixed(hashes & 0xFFFFFFFF), draw)
    # Each pair of a publication and a group is one contest. The best score among the best tier wins it.
    _, contest = np.unique(place * len(groups) + group, return_inverse=True)
    # `mixed` is a bijection, so members competing for one publication tie only if their names are equal.
    score = weight(draw, name)
    is_preferred = tier == _greatest(tier, contest)
    wins: Column = score == _greatest(np.where(is_preferred, score, 0), contest)
    if len({(one.name, one.session) for one in listed}) > len({one.name for one in listed}):
        wins &= _in_newest_session(listed, row, contest, wins & is_preferred)
    return wins


def _in_newest_session(listed: list[GroupMember], row: Column, contest: Column, is_best: Column) -> Column:
    """Return a mask of the hits that may belong to the newest session among their contest's best hits."""
    by_recency = sorted(range(len(listed)), key=lambda index: _recency(listed[index]))
    recency = np.argsort(by_recency)[row]
    newest = np.array(by_recency)[_greatest(np.where(is_best, recency, 0), contest)]  # an index in `listed`
    codes = {0: 0}  # an SDK client chooses its instance, which need not fit a column
    session = np.array([codes.setdefault(one.session, len(codes)) for one in listed])
    own, chosen = session[row], session[newest]
    is_same: Column = (own == chosen) | (own == 0) | (chosen == 0)
    return is_same


def _draws(runs: list[Run], run_of: Column, sequence_of: Column, place: Column) -> Column:
    """Return the hash of the publication at each of these batch positions."""
    run, sequence = run_of[place], sequence_of[place].astype(U64)
    if any(one.split for one in runs):  # all readings of a split message draw with its first sequence
        firsts = np.array([one.first_sequence if one.split else 0 for one in runs], U64)[run]
        sequence = np.where(firsts, firsts, sequence)
    draw: Column = mixed(np.array([seed_of(one) for one in runs], U64)[run] + sequence)
    return draw


def _keys_of_hits(
    listed: list[GroupMember],
    runs: list[Run],
    run_of: Column,
    payloads: Callable[[Column], list[bytes]],
    row: Column,
    place: Column,
) -> Column:
    """Return the hash of each hit's key, or 0 if it has none. A key is computed once per publication."""
    per_codes = {"": 0}
    per = np.array([per_codes.setdefault(one.per, len(per_codes)) for one in listed])[row]
    parsed = list(map(parse_key, per_codes))
    # One pass for all keys, because clients choose how many different ones there are.
    pairs = place.astype(np.int64) * len(per_codes) + per  # (place, per) as one integer
    distinct = np.array(sorted(set(pairs[per != 0].tolist())), np.int64)
    places, codes = np.divmod(distinct, len(per_codes))
    cases = zip(map(parsed.__getitem__, codes.tolist()), payloads(places), run_of[places].tolist(), strict=True)
    found = [_key(one, payload, runs[run].publisher) for one, payload, run in cases]
    values = [0 if key is None else 1 << 32 | crc32(key) for key in found]  # bit 32, because a CRC can be 0
    keys: Column = np.array([*values, 0], U64)[np.where(per, distinct.searchsorted(pairs), -1)]
    return keys


def _key(per: Per | None, payload: bytes, publisher: str) -> Key | None:
    return None if per is None else per.key(_attributes(payload), publisher)


def _greatest(values: Column, contest: Column) -> Column:
    """Replace each unsigned value with the maximum of the values that have the same `contest` label."""
    greatest = np.zeros(len(values), values.dtype)
    np.maximum.at(greatest, contest, values)
    return greatest[contest]
