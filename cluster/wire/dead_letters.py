"""Reads dead letters from their JSON lines, and finds those that have not been resent and those to keep."""

from collections import Counter
from collections.abc import Iterable, Sequence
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


def fair_share(lines: Sequence[bytes], limit_bytes: int) -> list[bytes]:
    """Return the lines that fit into a limit, in order. Only the clients with the most bytes lose any, oldest first."""
    sizes: Counter[bytes] = Counter()
    depths = {}  # for each line, the size of its client's lines from there on
    for index, line in reversed(list(enumerate(lines))):
        client = line[: line.find(AFTER_CLIENT_ID) + 1]
        depths[index] = sizes[client] = sizes[client] + len(line) + 1
    kept = []
    for index in sorted(depths, key=depths.__getitem__):  # every client's newest lines come first
        limit_bytes -= len(lines[index]) + 1  # with its newline
        if limit_bytes >= 0:
            kept.append(index)
    return [lines[index] for index in sorted(kept)]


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
