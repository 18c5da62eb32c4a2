"""The second part of the demo: the city goes on in the browser, an hour a second, and the cluster grows meanwhile."""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from actors.commands.options import plural
from actors.commands.publishing import publish_all
from actors.commands.replay import DEMO_SPEED, paced
from cluster.client import Client, connect
from cluster.config import Config, OutputSettings
from cluster.errors import KittiwakeError
from cluster.readings import CityGenerator, Readings, open_readings
from cluster.readings.generator import READINGS_AN_HOUR
from cluster.readings.reading import MADRID_COLUMNS
from cluster.readings.source import Publication
from cluster.readings.times import Times

if TYPE_CHECKING:
    from actors.launch import Broker
    from actors.web.child import WebChild
    from cluster.admin import Admin

FIRST_VIEW = "?limit=50"
"""Against the EU's hourly limit of 200 µg/m³ the map would be blue nearly all the time. At 50 the rush hours show."""
VALID_S = 26
"""A day of readings at the demo's pace, so that a new map has its 24-hour means at once."""
GROWS_AFTER_S = 10.0


def with_page(config: Config, data: str | None) -> Config:
    """Return the demo's own configuration with the map and the time zone of its city."""
    if data is None:
        return replace(config, web=replace(config.web, outline="laro"))
    if not os.path.isdir(data):
        return config
    readings = replace(config.web.readings, timezone=MADRID_COLUMNS.timezone)
    credit = "Readings: Ayuntamiento de Madrid"
    return replace(config, web=replace(config.web, outline="madrid", readings=readings, credit=credit))


def with_history(config: Config) -> Config:
    """Return the demo's own configuration with all readings stored, for the page's charts."""
    return replace(config, output=OutputSettings(path="output", all=True, retention_age_s=3600))


def forget_earlier_city(config: Config) -> None:
    """Remove the readings that an earlier demo has stored in the demo's own data directory."""
    for name in ("output", "history"):
        shutil.rmtree(config.directory / name, ignore_errors=True)


def city_year(data: str | None) -> Readings:
    """Return all readings of the demo's city; those of the first part are their beginning."""
    return CityGenerator(365 * 24 * READINGS_AN_HOUR) if data is None else open_readings(data)


async def go_on(
    config: Config, broker: Broker, page: WebChild, readings: Readings, skip: int, show: Callable[[str], None]
) -> None:
    """Replay the city from after its first `skip` readings until cancelled, and add a matcher meanwhile."""
    from actors.web.console.key import new_key

    show(f"\nthe city goes on, an hour a second: {page.url}{FIRST_VIEW}")
    show(f"the cluster behind it: {page.url}cluster#{new_key(config)}\nCtrl-C ends it")
    growing = asyncio.create_task(_grow(broker.admin, config.layers.matchers + 1, page, show))
    try:
        await replay_for_ever(lambda: connect(broker.endpoints[0], client_id="demo-city"), readings, skip)
    finally:
        growing.cancel()


async def replay_for_ever(
    new_client: Callable[[], Client], readings: Readings, skip: int, speed: float = DEMO_SPEED
) -> None:
    """Publish the readings after the first `skip`, then all of them again and again.

    Each round has a new client, by which the map knows that time has started again.
    """
    rest = iter(readings)
    await asyncio.to_thread(_skip, rest, skip)
    while True:
        async with new_client() as client:
            # The first part has reported the readings that are refused.
            await publish_all(client, paced(rest, speed, Times("time").at), "matched", lambda _: None, VALID_S)
        await asyncio.sleep(3600 / speed)
        rest = iter(readings)


def _skip(readings: Iterator[Publication], count: int) -> None:
    next(itertools.islice(readings, count, count), None)


async def _grow(admin: Admin, matchers: int, page: WebChild, show: Callable[[str], None]) -> None:
    """Scale to so many matchers after a while, and say so in the terminal and on the page."""
    await asyncio.sleep(GROWS_AFTER_S)
    try:
        await admin.scale(matchers=matchers)
    except KittiwakeError as error:
        show(f"the cluster did not change its size: {error}")
    else:
        page.announce(matchers=matchers)
        show(f"now with {plural(matchers, 'matcher')}, while the map goes on")
