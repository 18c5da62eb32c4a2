"""The second part of the demo: keeps publishing a city's sensor readings, so that the web map has live data.

It plays one hour of readings per second, and adds a matcher if the first part has not left one more.
"""

import asyncio
import itertools
import os
import shutil
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from actors.broker.clients.publishing import DEMO_SPEED, paced, publish_all
from cluster.client import connect
from cluster.config import Config, OutputSettings
from cluster.errors import KittiwakeError
from cluster.helpers.quantities import plural
from cluster.readings import CityGenerator, MadridYear, Readings
from cluster.readings.generator import READINGS_AN_HOUR
from cluster.readings.reading import MADRID_COLUMNS
from cluster.readings.times import Times

if TYPE_CHECKING:
    from actors.launch import Broker
    from actors.services.web.child import WebChild
    from cluster.admin import Admin

FIRST_VIEW = "?limit=50"
"""The query string with which the map opens: a limit of 50 µg/m³, which the demo's readings exceed at rush hour."""
VALID_S = 26
"""How long the broker retains each reading. At one hour per second, this covers the 24 hours that the map shows."""
GROWS_AFTER_S = 10.0


def with_page(config: Config, data: str | None) -> Config:
    """Add the city's map outline and time zone to the demo's configuration."""
    if data is None:
        return replace(config, web=replace(config.web, outline="laro"))
    if not os.path.isdir(data):
        return config
    readings = replace(config.web.readings, timezone=MADRID_COLUMNS.timezone)
    credit = "Readings: Ayuntamiento de Madrid"
    return replace(config, web=replace(config.web, outline="madrid", readings=readings, credit=credit))


def with_history(config: Config) -> Config:
    """Configure the cluster to log all readings to disk, which the web page needs for its charts."""
    return replace(config, output=OutputSettings(path="output", all=True, retention_age_s=3600))


def delete_earlier_readings(config: Config) -> None:
    """Delete the output and history that an earlier demo left in the demo's data directory."""
    for name in ("output", "history"):
        shutil.rmtree(config.directory / name, ignore_errors=True)


def city_year(data: str | None, encoding: str | None = None) -> Readings:
    """Return all of the demo's readings: those in the path `data`, or else a generated year.

    They include the readings that the first part of the demo has already published.
    """
    if data is None:
        return CityGenerator(365 * 24 * READINGS_AN_HOUR)
    return MadridYear(data, encoding)


async def go_on(
    config: Config,
    broker: Broker,
    page: WebChild,
    readings: Readings,
    skip: int,
    show: Callable[[str], None],
    *,
    grows: bool,
) -> None:
    """Replay the city after its first `skip` readings until cancelled. With `grows`, add a matcher meanwhile."""
    from actors.services.web.addresses import console_address
    from actors.services.web.console.key import new_key

    show(f"\nthe replay continues, one hour per second: {page.url}{FIRST_VIEW}")
    show(f"the cluster behind it: {console_address(page.url, new_key(config), sys.stdout)}\nCtrl-C ends it")
    growing = asyncio.create_task(_grow(broker.admin, config.layers.matchers + 1, page, show)) if grows else None
    try:
        await replay_for_ever(broker.endpoints[0], readings, skip)
    finally:
        if growing is not None:
            growing.cancel()


async def replay_for_ever(url: str, readings: Readings, skip: int) -> None:
    """Publish the readings after the first `skip`, then repeat all of them forever.

    Each round uses a new client, which signals to the map that the time has restarted.
    """
    rest = iter(readings)
    await asyncio.to_thread(next, itertools.islice(rest, skip, skip), None)  # consumes `skip` readings
    while True:
        async with connect(url, client_id="demo-city") as client:
            # Ignore rejections, which the first part has already reported.
            await publish_all(client, paced(rest, DEMO_SPEED, Times("time").at), "matched", lambda _: None, VALID_S)
        await asyncio.sleep(3600 / DEMO_SPEED)
        rest = iter(readings)


async def _grow(admin: Admin, matchers: int, page: WebChild, show: Callable[[str], None]) -> None:
    await asyncio.sleep(GROWS_AFTER_S)
    try:
        await admin.scale(matchers=matchers)
    except KittiwakeError as error:
        show(f"the cluster did not change its size: {error}")
    else:
        page.announce(matchers=matchers)
        show(f"now with {plural(matchers, 'matcher')}, while the map keeps running")
