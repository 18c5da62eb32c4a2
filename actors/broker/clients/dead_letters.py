"""Reads the dead letters of durable sessions from the store, and queues them again."""

import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec

from cluster.config import Config
from cluster.config.sinks import SESSION_PREFIX, sink_of
from cluster.wire.dead_letters import Letter, ResentLetter, pending_letters
from cluster.wire.groups import MARK, group_name, group_of
from cluster.wire.sink_queues import queues_of, sink_id_of

if TYPE_CHECKING:
    from cluster.admin import Admin

REQUEST_BYTES = 256 << 10
OBSTACLES = {
    "no_session": "the durable session has ended, or its connection point is down",
    "unsubscribed": "their subscription is closed",
    "not_permitted": "the user may no longer receive them",
    "queue_full": "the session's queue is half full; try again later",
    "moving": "the session is moving to another connection point; try again",
}


def letters_of(
    config: Config, slot: int | None = None, client: str | None = None, *, sink: str | None = None
) -> Iterator[bytes]:
    """Yield the dead letters that have not been resent. `client` is a client id, a sink or a worker group."""
    from actors.broker.storage.session_stores import read_dead_letters

    lines = list(pending_letters(read_dead_letters(config)))  # another connection point may have resent a letter
    if slot is not None:
        pending = set(lines)
        lines = [line for line in read_dead_letters(config, slot) if line in pending]
    for line in lines:
        group = group_of(client_id := _client_id_of(line))
        names = client_id, sink_id_of(client_id), sink_of(client_id), group, group_name(group), _owned_name(group)
        if client in (None, *filter(None, names)) and sink in (None, sink_of(client_id)):
            yield line


def groups_in(lines: list[bytes]) -> list[str]:
    """Return the worker groups that have these letters, as `USER/NAME`."""
    return sorted({_owned_name(group) for line in lines if (group := group_of(_client_id_of(line)))})


def _owned_name(group: str) -> str:
    return group.replace(MARK, "", 1)


def _client_id_of(line: bytes) -> str:
    try:
        return msgspec.json.decode(line, type=Letter).client_id
    except msgspec.DecodeError:
        return ""


def obstacles_in(outcomes: Counter[str]) -> list[str]:
    return [f"{outcomes[key]:,} not resent: {text}" for key, text in OBSTACLES.items() if outcomes[key] > 0]


def _readdressed(line: bytes, client_ids: list[str]) -> bytes:
    """Address a sink's letter to the queue that has its publisher now, because `processes` may have changed."""
    from cluster.rules.keys import publisher_bit

    with contextlib.suppress(msgspec.DecodeError):  # the broker reports it
        letter = msgspec.json.decode(line, type=ResentLetter)
        sink_id, bit = sink_id_of(letter.client_id), publisher_bit(letter.publisher)
        fitting = [sink_id + one.suffix for one in queues_of(sink_id, client_ids) if one.partition().buckets & bit]
        if fitting and fitting[-1] != letter.client_id:
            return msgspec.json.encode(msgspec.structs.replace(letter, successor=fitting[-1]))
    return line


async def resend_letters(admin: Admin, lines: list[bytes]) -> Counter[str]:
    """Queue dead letters again, and count those that were `resent` and those that met each of the OBSTACLES."""
    outcomes: Counter[str] = Counter()
    if any(SESSION_PREFIX.encode() in line for line in lines):
        queues = [one for row in (await admin.sinks())["sinks"].values() for one in row.get("queues", ())]
        lines = [_readdressed(line, queues) for line in lines]
    first = size = 0
    for end, line in enumerate(lines, 1):
        size += len(line)
        if size >= REQUEST_BYTES or end == len(lines):
            outcomes.update(await admin.resend(lines[first:end]))
            first, size = end, 0
            if outcomes["queue_full"]:  # stop, so that later letters do not overtake these
                outcomes["queue_full"] += len(lines) - end
                break
    outcomes["no_session"] = len(lines) - outcomes.total()  # no connection point has answered for the rest
    return outcomes
