"""Reads dead letters from their JSON lines, and finds those that have not been resent."""

from collections.abc import Iterable
from typing import Annotated, Any

import msgspec

from cluster.wire.frames import Facts

RESENT = "resent"
"""The `reason` of a line that records that an earlier line's letter was queued again."""
AFTER_CLIENT_ID = b',"position":'
"""What precedes this in a line identifies the client, without decoding the line."""

Unsigned = Annotated[int, msgspec.Meta(ge=0)]


class Letter(msgspec.Struct, omit_defaults=True):
    """One line of a dead-letter file."""

    client_id: str
    position: int  # in the durable session's queue
    reason: str
    publisher: str
    sequence: Unsigned
    time_us: Unsigned
    instance: Unsigned = 0
    deliveries: int = 0
    error: str = ""
    subscriptions: list[int] = msgspec.field(default_factory=list)
    attributes: dict[str, bool | int | float | str | None] = msgspec.field(default_factory=dict)
    facts: dict[str, Any] | None = None  # the fields of `Facts`, if this is a rule's result

    def __post_init__(self) -> None:
        self.rule_facts  # noqa: B018  validates them

    @property
    def rule_facts(self) -> Facts | None:
        if self.facts is None:
            return None
        return msgspec.convert([self.facts[name] for name in Facts.__struct_fields__ if name in self.facts], Facts)


class ResentLetter(Letter, omit_defaults=True):
    successor: str = ""  # the client id of the sink's queue that has replaced the letter's own


def resent_line(letter: Letter) -> bytes:
    marker = Letter(letter.client_id, letter.position, RESENT, letter.publisher, letter.sequence, letter.time_us)
    return msgspec.json.encode(marker)


def head_of(line: bytes) -> bytes:
    """Return the start of a line, up to the end of its client id."""
    return line[: line.find(AFTER_CLIENT_ID) + 1]


def client_in(head: bytes) -> str:
    """Return the client id in the result of `head_of`, with its JSON escapes."""
    return head.removeprefix(b'{"client_id":"').removesuffix(b'",').decode(errors="replace")


def pending_letters(lines: Iterable[bytes]) -> list[bytes]:
    """Return the lines of the letters that have not been resent, in order and without duplicates."""
    pending: dict[object, bytes] = {}
    resent = set()
    for line in lines:
        try:
            letter = msgspec.json.decode(line, type=Letter)
        except msgspec.DecodeError:
            pending[line] = line  # an unreadable line is kept
            continue
        key = letter.client_id, letter.position, letter.publisher, letter.sequence, letter.time_us
        if letter.reason == RESENT:
            resent.add(key)
        else:
            pending[key] = line
    return [line for key, line in pending.items() if key not in resent]
