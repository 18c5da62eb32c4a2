"""The console's Why screen: finds a publication, and traces its delivery to one client."""

import io
import json
import math
import shlex
import time
from collections.abc import Mapping
from typing import Final

import msgspec

from actors.services.web.console.publications import Recipients, SeenPublication, pages_backwards
from actors.services.web.console.stops import subscription_in, way_of
from actors.services.web.console.trying import read_text
from cluster.admin import Admin
from cluster.client.core.attributes import AttributePacker, Limits
from cluster.config import Config
from cluster.errors import FilterError, KittiwakeError, RejectedError
from cluster.helpers.turns import in_turns
from cluster.messages.documents import Document
from cluster.messages.ids import SUBSCRIPTION_BITS, SUBSCRIPTION_MASK
from cluster.readings.envelope import read_publication

FOUND_MAX = 20
SEARCH_S = 2.0
"""Time limit for one search of the matched output. The search then returns a position from which to continue."""
COMMAND_CHARACTERS: Final = 4_000


def pasted(line: str, config: Config) -> SeenPublication:
    """Parse a pasted JSON object: attributes, or a line from `sub --envelope`. Raises RejectedError if invalid."""
    limits = config.client_limits
    read = read_publication(io.BytesIO(line.encode()))
    if read.publisher.encode(errors="replace").decode() != read.publisher:
        raise RejectedError("the publisher's id is not valid Unicode")
    if bool(read.publisher) != (0 < read.sequence < 1 << 64):
        raise RejectedError("a publisher and its sequence, from 1 on, name a publication together; one is missing")
    packer = AttributePacker(Limits(attributes=limits.attributes, string_bytes=limits.string_bytes))
    given = read.with_flat_lists(limits.attributes, limits.string_bytes)
    return SeenPublication(msgspec.msgpack.decode(packer.pack(given)), read.publisher, read.sequence)


async def find(text: str, before: Mapping[int, int], config: Config) -> Document:
    """Search the output log backwards for publications that match a filter, or equal one that was pasted in.

    `before` has an offset for each exit point's slot; only earlier rows are searched.
    The result's `before` is the position from which to continue, or None if the start of the output was reached.

    Raises:
        FilterError, RejectedError: The text is invalid.
        OutputError: The output cannot be read.
    """
    example = pasted(text, config) if text.lstrip().startswith("{") else None
    parsed, rule = read_text(text if example is None and text.strip() else "true", config)
    if rule is not None:
        raise FilterError("a search takes a filter without a rule behind 'then'")
    found: list[SeenPublication] = []
    offsets, examined, until_s = dict(before), 0, math.inf

    def answer(resume_at: Mapping[int, int] | None) -> Document:
        shown = [one.shown(parsed.attributes) for one in sorted(found, key=lambda one: -one.accepted_us)]
        return {"found": shown, "examined": examined, "before": resume_at, "pasted": example and example.shown()}

    async for page, _ in pages_backwards(config, before):
        until_s = min(until_s, time.monotonic() + SEARCH_S)  # the time counts from the first page
        async for publication in in_turns(page):
            assert publication.row is not None, "it comes from the output"
            slot, offset = publication.row
            offsets[slot] = offset
            examined += 1
            if parsed.matches(publication.attributes) if example is None else _is_same(example, publication):
                found.append(publication)
            if len(found) >= FOUND_MAX or time.monotonic() > until_s:
                return answer(offsets)
    return answer(None)


def _is_same(wanted: SeenPublication, row: SeenPublication) -> bool:
    if wanted.publisher and (wanted.publisher, wanted.sequence) != (row.publisher, row.sequence):
        return False
    return wanted.attributes == row.attributes


async def way_to(
    admin: Admin,
    config: Config,
    publication: SeenPublication,
    recipients: Recipients | None,
    client_id: str,
    number: int | None,
) -> Document:
    """Return how far the publication got towards a client, and a per-predicate explanation of its filter.

    Args:
        number: The client's subscription number. None picks one that matched, or else the closest to matching.
    """
    listed = await admin.clients(client_id, "name", 1)
    client = next((one for one in listed["clients"] if one["client_id"] == client_id), None)
    if client is None and listed["missing"]:
        raise KittiwakeError(f"the client may be at {', '.join(listed['missing'])}, which cannot be asked now")
    if number is None:
        number = 0 if client is None else await _likeliest(client, publication, recipients, config)
    attributes, publisher, sequence, _, _ = publication
    why = await admin.why(attributes, client_id=client_id, number=number, publisher=publisher, sequence=sequence)
    subscription = subscription_in(why)
    return {
        **way_of(publication, recipients, client_id, why, client).shown(),
        "number": number,
        "client": client,
        "filter": why["filter"],
        "explanation": why["explanation"],
        "command": subscription and _command(publication, subscription["id"]),
    }


async def _likeliest(
    client: Document, publication: SeenPublication, recipients: Recipients | None, config: Config
) -> int:
    for subscription in () if recipients is None else recipients.subscriptions:
        if subscription >> SUBSCRIPTION_BITS == client["client"]:  # an id has the client above the number
            return subscription & SUBSCRIPTION_MASK
    ranked = [
        (_distance(one["filter"], publication, config), int(one["number"])) async for one in in_turns(client["filters"])
    ]
    return min(ranked)[1] if ranked else 0


def _distance(text: str, publication: SeenPublication, config: Config) -> tuple[float, int]:
    """Return how many of a filter's predicates prevent a match, and how many of those could not be evaluated."""
    try:
        failing = read_text(text, config)[0].explain(publication.attributes).to_change()
    except FilterError:  # the text is truncated, or uses context variables
        return math.inf, 0
    return len(failing), sum(one.value is None for one in failing)


def _command(publication: SeenPublication, subscription: int) -> str | None:
    """Return the arguments of the equivalent `kittiwake why` command, or None if they are too long to copy."""
    attributes, publisher, sequence, _, _ = publication
    line = json.dumps({"publisher": publisher, "sequence": sequence, "attributes": attributes})
    return f"why {subscription} - <<< {shlex.quote(line)}" if len(line) <= COMMAND_CHARACTERS else None
