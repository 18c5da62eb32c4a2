"""The helpers that `test_city.py` shares with other test modules."""

import contextlib
import os
import time

from actors.services.web.site import Site
from cluster.config import config_from
from cluster.readings import CityGenerator
from cluster.readings.generator import READINGS_AN_HOUR
from cluster.testing import LocalCluster
from tests.support.web.browser import served
from tests.support.web.history import write

LARO = list(CityGenerator(57 * READINGS_AN_HOUR))

PHONE = 390, 844
FITS = "document.documentElement.scrollWidth <= innerWidth"
MARKERS = """() => [...document.querySelectorAll(".pin .disc")].map((disc) => ({
  station: disc.dataset.station,
  text: disc.textContent,
  count: 1 + Number(disc.dataset.more.replace(",", "")),
  z: Number(disc.closest(".pin").style.zIndex),
}))"""


async def photograph(page, name):
    if folder := os.environ.get("MAP_SCREENSHOTS"):
        await page.wait_for_timeout(1000)
        await page.screenshot(path=f"{folder}/{name}.png")


@contextlib.asynccontextmanager
async def city(folder, valid=(), stored=(), **web):
    """Yield the page's URL and a publisher. `valid` preloads the cluster, and `stored` its matched output."""
    config = config_from({"data_directory": str(folder), "output": {"path": "output", "all": True}, "web": web})
    if stored:
        write(folder, stored, accepted_us=time.time_ns() // 1000)
    async with LocalCluster() as cluster, cluster.connect() as publisher, served(Site(config, cluster.connect)) as url:
        await publisher.publish_many(valid, valid_for=600)
        yield url, publisher
