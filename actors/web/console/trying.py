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
from cluster.folding.subscription import read_subscription
from cluster.language import parse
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


def filter_limits(config: Config) -> FilterLimits:
    """Return the limits by which this cluster judges filters."""
    return FilterLimits(**msgspec.structs.asdict(config.filters), name_bytes=config.client_limits.name_bytes)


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
    limits = filter_limits(config)
    filter_text, rule = read_subscription(text, limits)
    parsed = parse(filter_text, limits)
    publications = await sample()
    matching, examined, seen, until_s = [], 0, Seen(), time.monotonic() + WORK_S
    async for publication in in_turns(publications):
        examined += 1
        if parsed.matches(publication.attributes):
            matching.append(publication)
        elif not matching:
            seen.add(publication.attributes)
        if time.monotonic() > until_s:
            break
    canonical = parsed.text if rule is None else f"{parsed.text} then {rule.text}"
    return {
        "filter": canonical,
        "normal_form": parsed.describe().splitlines(),
        "cost": parsed.cost,
        "has_rule": rule is not None,
        "examined": examined,
        "matching": len(matching),
        "newest": [one.shown() for one in matching[:SHOWN]],
        "misfits": [str(one) for one in fit_of(parsed, seen).misfits] if examined and not matching else [],
        "command": f"sub {shlex.quote(canonical)}",
    }


async def listen(client: Client, text: str, tell: Callable[[Document], Awaitable[None]]) -> None:
    """Subscribe, and tell count and newest matches each LIVE_FRAME_S until there were LIVE_MAX, or `tell` raises."""
    newest: deque[Notification] = deque(maxlen=SHOWN)
    count = 0
    async with client:
        subscription = await client.subscribe(text, policy="drop_oldest")  # never holds a publisher up
        while count < LIVE_MAX and not subscription.closed:
            await tell(_live_frame(count, newest))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LIVE_FRAME_S):
                    while count < LIVE_MAX and (taken := await subscription.take(LIVE_MAX - count)):
                        count += len(taken)
                        newest += taken
    await tell(_live_frame(count, newest))


def _live_frame(count: int, newest: Sequence[Notification]) -> Document:
    shown = [
        SeenPublication(one.attributes, one.publisher, one.sequence, round(one.time * 1e6)).shown() | {"what": one.what}
        for one in reversed(newest)
    ]
    return {"count": count, "newest": shown}
