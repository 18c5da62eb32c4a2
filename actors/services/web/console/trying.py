"""The console's Try screen: explains a filter, tests it on recent publications, and streams its live matches."""

import asyncio
import contextlib
import shlex
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from actors.services.web.console.publications import SeenPublication, pages_backwards
from cluster.client import Client, Notification
from cluster.config import Config
from cluster.errors import FilterError
from cluster.helpers.turns import in_turns
from cluster.language import Filter, parse
from cluster.language.fitting import Seen, fit_of
from cluster.messages.documents import Document
from cluster.rules.parsed import ParsedRule
from cluster.rules.subscription import read_subscription

SAMPLE_ROWS: Final = 10_000
SAMPLE_BYTES: Final = 32 << 20
WORK_S = 2.0
"""Time budget for testing a filter on recent publications. An expensive filter is tested on only some of them."""
SHOWN: Final = 8
LIVE_MAX = 1_000
"""The live subscription closes after this many matches, so that a broad filter cannot load the cluster for long."""
LIVE_FRAME_S: Final = 0.25


def read_text(text: str, config: Config) -> tuple[Filter, ParsedRule | None]:
    """Parse a subscription's text or JSON into its filter and rule, under the cluster's limits. Raises FilterError."""
    limits = config.filter_limits
    spelling, rule = read_subscription(text, limits)
    if not spelling.startswith("{"):
        return parse(spelling, limits), rule
    try:
        return Filter.from_json(msgspec.json.decode(spelling), limits), rule
    except (msgspec.DecodeError, RecursionError) as error:
        raise FilterError(f"not JSON: {error}") from error


def _canonical(parsed: Filter, rule: ParsedRule | None) -> str:
    return parsed.text if rule is None else f"{parsed.text} then {rule.text}"


async def last_publications(config: Config) -> list[SeenPublication]:
    """Return up to SAMPLE_ROWS and about SAMPLE_BYTES of the most recent publications, newest first."""
    sample: list[SeenPublication] = []
    budget = SAMPLE_BYTES
    async for page, size in pages_backwards(config):
        sample += page
        budget -= size
        if len(sample) >= SAMPLE_ROWS or budget <= 0:
            break
    return sorted(sample, key=lambda one: -one.accepted_us)[:SAMPLE_ROWS]


async def tried(text: str, config: Config, sample: Callable[[], Awaitable[Sequence[SeenPublication]]]) -> Document:
    """Validate a subscription and count its matches among recent publications. Raises FilterError."""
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
    client: Client, parsed: Filter, rule: ParsedRule | None, send: Callable[[Document], Awaitable[None]]
) -> None:
    """Subscribe to a filter, and send its match count and newest matches every LIVE_FRAME_S, up to LIVE_MAX matches."""
    newest: deque[Notification] = deque(maxlen=SHOWN)
    count = 0
    # A shared rule would define a condition in the cluster, but trying must change nothing.
    text = _canonical(parsed, None if rule is None else msgspec.structs.replace(rule, shared=False))
    async with client:
        subscription = await client.subscribe(text, policy="drop_oldest", wakes=False)
        while count < LIVE_MAX and not subscription.closed:
            await send(_live_frame(count, newest, parsed.attributes))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LIVE_FRAME_S):
                    while count < LIVE_MAX and (taken := await subscription.take(LIVE_MAX - count)):
                        count += len(taken)
                        newest += taken
    await send(_live_frame(count, newest, parsed.attributes))


def _live_frame(count: int, newest: Sequence[Notification], first: frozenset[str]) -> Document:
    shown = [
        SeenPublication(one.attributes, one.publisher, one.sequence, round(one.time * 1e6)).shown(first)
        | {"what": one.what}
        for one in reversed(newest)
    ]
    return {"count": count, "newest": shown}
