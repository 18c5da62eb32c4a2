"""The screen Why: finds a publication, and asks what became of it on its way to one client."""

from __future__ import annotations

import io
import json
import math
import shlex
import time
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from actors.commands.why import NoAnswer, read_publication
from actors.web.console.publications import Recipients, SeenPublication, pages_backwards
from actors.web.console.stops import way_of
from actors.web.console.trying import filter_limits
from actors.web.output import in_turns
from cluster.admin import Admin, Document
from cluster.client.attributes import AttributePacker, Limits
from cluster.config import Config
from cluster.errors import FilterError, RejectedError
from cluster.folding.subscription import read_subscription
from cluster.language import parse
from cluster.messages.ids import SUBSCRIPTION_BITS, SUBSCRIPTION_MASK, subscription_id

FOUND_MAX = 20
SEARCH_S = 2.0
"""A search stops after this time, and says where it can go on."""
COMMAND_CHARACTERS: Final = 4_000


def pasted(line: str, config: Config) -> SeenPublication:
    """Return the publication in a JSON object: attributes, or a line of `sub --envelope`. Raises RejectedError."""
    limits = config.client_limits
    try:
        read = read_publication(io.BytesIO(line.encode()))
    except NoAnswer as error:
        raise RejectedError(error.message) from error
    if read.publisher.encode(errors="replace").decode() != read.publisher:
        raise RejectedError("the publisher's id is not valid Unicode")
    if bool(read.publisher) != (0 < read.sequence < 1 << 64):
        raise RejectedError("a publisher and its sequence, from 1 on, name a publication together; one is missing")
    packed = AttributePacker(Limits(attributes=limits.attributes, string_bytes=limits.string_bytes)).pack(
        read.attributes
    )
    return SeenPublication(msgspec.msgpack.decode(packed), read.publisher, read.sequence)


async def find(text: str, before: Mapping[int, int], config: Config) -> Document:
    """Search the output backwards for publications that match a filter, or equal a pasted one.

    Returns: `found`; `examined`; `before`, to be passed in to search on, None at the output's beginning; `pasted`.
    Raises:  FilterError, RejectedError for the text; OutputError.
    """
    given = pasted(text, config) if text.lstrip().startswith("{") else None
    is_wanted = _matches(text, config) if given is None else _equals(given)
    found: list[SeenPublication] = []
    stopped, examined, until_s = dict(before), 0, math.inf

    def answer(go_on: Mapping[int, int] | None) -> Document:
        shown = [one.shown() for one in sorted(found, key=lambda one: -one.accepted_us)]
        return {"found": shown, "examined": examined, "before": go_on, "pasted": given and given.shown()}

    async for page, _ in pages_backwards(config, before):
        until_s = min(until_s, time.monotonic() + SEARCH_S)
        async for publication in in_turns(page):
            assert publication.row is not None, "it comes from the output"
            slot, offset = publication.row
            stopped[slot] = offset
            examined += 1
            if is_wanted(publication):
                found.append(publication)
            if len(found) >= FOUND_MAX or time.monotonic() > until_s:
                return answer(stopped)
    return answer(None)


def _matches(text: str, config: Config) -> Callable[[SeenPublication], bool]:
    parsed = parse(text if text.strip() else "true", filter_limits(config))
    return lambda one: parsed.matches(one.attributes)


def _equals(given: SeenPublication) -> Callable[[SeenPublication], bool]:
    name = (given.publisher, given.sequence)
    return lambda one: one.attributes == given.attributes and name in (("", 0), (one.publisher, one.sequence))


async def way_to(
    admin: Admin, publication: SeenPublication, recipients: Recipients | None, client_id: str, number: int | None
) -> Document:
    """Return the publication's way to a client, and its filter explained predicate by predicate.

    number: the client's number of a subscription; None for one that has matched, else the one nearest to matching.
    """
    listed = (await admin.clients(client_id, "name", 1))["clients"]
    client = listed[0] if listed and listed[0]["client_id"] == client_id else None
    if number is None:
        number = 0 if client is None else await _likeliest(client, publication, recipients)
    attributes, publisher, sequence, _, _ = publication
    who: Document = {"client_id": client_id}
    if client is not None:  # by its id the coordinator finds only a client that is connected
        who = {"subscription": subscription_id(client["client"], number)}
    why = await admin.why(attributes, **who, publisher=publisher, sequence=sequence)
    subscription = (why.get("subscriber") or {}).get("subscription")
    return {
        **way_of(publication, recipients, client_id, why).shown(),
        "number": number,
        "client": client,
        "explanation": why["explanation"],
        "command": subscription and _command(publication, subscription["id"]),
    }


async def _likeliest(client: Document, publication: SeenPublication, recipients: Recipients | None) -> int:
    for subscription in () if recipients is None else recipients.subscriptions:
        if subscription >> SUBSCRIPTION_BITS == client["client"]:
            return subscription & SUBSCRIPTION_MASK
    ranked = [(_distance(one["filter"], publication), int(one["number"])) async for one in in_turns(client["filters"])]
    return min(ranked)[1] if ranked else 0


def _distance(text: str, publication: SeenPublication) -> tuple[float, int]:
    """Return how many predicates keep a filter from matching, and how many of these are unknown rather than false."""
    try:
        failing = parse(read_subscription(text)[0]).explain(publication.attributes).to_change()
    except FilterError:  # cut off, in JSON form, or with names that only its connection point can resolve
        return math.inf, 0
    return len(failing), sum(one.value is None for one in failing)


def _command(publication: SeenPublication, subscription: int) -> str | None:
    """Return the arguments of `kittiwake` that ask the same; None if they are too long to be copied."""
    attributes, publisher, sequence, _, _ = publication
    line = json.dumps({"publisher": publisher, "sequence": sequence, "attributes": attributes})
    return f"why {subscription} - <<< {shlex.quote(line)}" if len(line) <= COMMAND_CHARACTERS else None
