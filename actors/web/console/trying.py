"""The screen Try: what a filter means, its share of the last publications, and what it gets live."""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from actors.web.console.publications import SeenPublication, pages_backwards
from actors.web.output import in_turns
from cluster.admin import Document
from cluster.client import Client, Notification
from cluster.config import Config
from cluster.errors import FilterError
from cluster.folding.query import Query
from cluster.folding.subscription import read_subscription
from cluster.language import Filter, parse
from cluster.language.fitting import Seen, fit_of
from cluster.language.limits import FilterLimits

SAMPLE_ROWS: Final = 10_000
SAMPLE_BYTES: Final = 32 << 20
WORK_S = 2.0
"""A costly filter is tried on fewer publications than the sample has."""
SHOWN: Final = 8
LIVE_MAX = 1_000
"""Live matches after which the subscription is closed, so that a broad filter puts no lasting load on the cluster."""
LIVE_FRAME_S: Final = 0.25


def read_text(text: str, config: Config) -> tuple[Filter, Query | None]:
    """Return the filter and the rule of a subscription in text or JSON form, within this cluster's limits.

    Raises: FilterError.
    """
    limits = FilterLimits(**msgspec.structs.asdict(config.filters), name_bytes=config.client_limits.name_bytes)
    spelling, rule = read_subscription(text, limits)
    if not spelling.startswith("{"):
        return parse(spelling, limits), rule
    try:
        return Filter.from_json(msgspec.json.decode(spelling), limits), rule
    except (msgspec.DecodeError, RecursionError) as error:
        raise FilterError(f"not JSON: {error}") from error


def _canonical(parsed: Filter, rule: Query | None) -> str:
    return parsed.text if rule is None else f"{parsed.text} then {rule.text}"


async def last_publications(config: Config) -> list[SeenPublication]:
    """Return the last SAMPLE_ROWS publications of the output, the newest first; fewer if they are large."""
    sample: list[SeenPublication] = []
    room = SAMPLE_BYTES
    async for page, size in pages_backwards(config):
        sample += page
        room -= size
        if len(sample) >= SAMPLE_ROWS or room <= 0:
            break
    return sorted(sample, key=lambda one: -one.accepted_us)[:SAMPLE_ROWS]


async def tried(text: str, config: Config, sample: Callable[[], Awaitable[Sequence[SeenPublication]]]) -> Document:
    """Return what `kittiwake check` says of a subscription's text, against the sample. Raises FilterError."""
    parsed, rule = read_text(text, config)
    names, publications = parsed.attributes, await sample()
    matching, examined, seen, until_s = [], 0, Seen(), time.monotonic() + WORK_S
    async for publication in in_turns(publications):
        examined += 1
        if publication.reaches(names) and parsed.matches(publication.attributes):
            matching.append(publication)
        elif not matching:
            seen.add(publication.attributes)
        if time.monotonic() > until_s:
            break
    canonical = _canonical(parsed, rule)
    return {
        "filter": canonical,
        "normal_form": parsed.describe().splitlines(),
        "cost": parsed.cost,
        "has_rule": rule is not None,
        "examined": examined,
        "matching": len(matching),
        "newest": [one.shown(names) for one in matching[:SHOWN]],
        "misfits": [str(one) for one in fit_of(parsed, seen).misfits] if examined and not matching else [],
        "command": f"sub {shlex.quote(canonical)}",
    }


async def listen(
    client: Client, parsed: Filter, rule: Query | None, tell: Callable[[Document], Awaitable[None]]
) -> None:
    """Subscribe, and tell count and newest matches each LIVE_FRAME_S until there were LIVE_MAX, or `tell` raises."""
    newest: deque[Notification] = deque(maxlen=SHOWN)
    count = 0
    # A shared rule would define a condition in the cluster, and the console changes nothing.
    text = _canonical(parsed, None if rule is None else msgspec.structs.replace(rule, shared=False))
    async with client:
        subscription = await client.subscribe(text, policy="drop_oldest")  # never holds a publisher up
        while count < LIVE_MAX and not subscription.closed:
            await tell(_live_frame(count, newest, parsed.attributes))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LIVE_FRAME_S):
                    while count < LIVE_MAX and (taken := await subscription.take(LIVE_MAX - count)):
                        count += len(taken)
                        newest += taken
    await tell(_live_frame(count, newest, parsed.attributes))


def _live_frame(count: int, newest: Sequence[Notification], first: frozenset[str]) -> Document:
    shown = [
        SeenPublication(one.attributes, one.publisher, one.sequence, round(one.time * 1e6)).shown(first)
        | {"what": one.what}
        for one in reversed(newest)
    ]
    return {"count": count, "newest": shown}
