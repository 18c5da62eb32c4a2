"""Picks the member of a shared group that takes a message which another member has left behind.

It ranks the members as the exit point does (`wire/draws.py`), so a key goes to the member that also gets its later
messages. A message without a key prefers a member that can take it now.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import Any
from zlib import crc32

import msgspec

from cluster.conditions.asking import accepts_result
from cluster.language import decode_normal, normal_matches
from cluster.messages.hand_back import ListedMember, SharedMessage
from cluster.rules.parser import parse_key
from cluster.wire.draws import draw_of_key, mixed, rank
from cluster.wire.results import PUBLISHER_PREFIX
from cluster.wire.split import is_split, narrowed, readings_in

_attributes = msgspec.msgpack.Decoder(dict[str, Any]).decode


class Candidates:
    """The members of one group."""

    def __init__(self, members: list[ListedMember]) -> None:
        self.members = members
        by_filter: defaultdict[bytes, list[ListedMember]] = defaultdict(list)
        for one in members:
            by_filter[one.normal_form].append(one)
        self._by_filter = [(decode_normal(form), alike) for form, alike in by_filter.items()]
        self._per = parse_key(members[0].member.per) if members else None

    def assign(self, message: SharedMessage) -> list[tuple[ListedMember, SharedMessage]]:
        """Return the message with its member, or nothing if no member matches it.

        A split message whose readings go to different members is divided among them.
        """
        readings = readings_in(_attributes(message.payload))
        chosen = dict.fromkeys(filter(None, [self._choose(message, one) for one in readings]))
        if len(chosen) > 1:
            return [(member, self._part_for(member, message)) for member in chosen]
        return [(member, message) for member in chosen]

    def _part_for(self, member: ListedMember, message: SharedMessage) -> SharedMessage:
        assert is_split(message.payload), "one reading for several members"
        payload = narrowed(message.payload, lambda reading: self._choose(message, _attributes(reading)) is member)
        return msgspec.structs.replace(message, payload=payload)

    def _choose(self, message: SharedMessage, reading: Mapping[str, Any]) -> ListedMember | None:
        publisher, values = message.run[0], dict(reading)
        matching = [one for form, alike in self._by_filter if normal_matches(form, values) for one in alike]
        if publisher.startswith(PUBLISHER_PREFIX):
            matching = [one for one in matching if accepts_result(one.member, values)]
        key = None if self._per is None else self._per.key(values, publisher)
        draw = mixed(crc32(publisher.encode()) ^ message.sequence) if key is None else draw_of_key(key)

        def rank_of(one: ListedMember) -> tuple[bool, bool, int]:
            return rank(one.member, draw, is_ready=key is not None or (one.is_settled and one.has_space))

        return max(matching, key=rank_of, default=None)
