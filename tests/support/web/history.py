"""Stores readings for the map's history, and reads its charts."""

from actors.services.web.history.follower import RECENT_MAX, History
from actors.services.web.history.index import transaction
from actors.services.web.portal.quantities import Quantities
from actors.services.web.users import KnownUsers, Visitor
from cluster.config import config_from
from cluster.output.disk import LocalDisk
from cluster.output.rows import Row
from cluster.readings.limits import Limits
from tests.support.output.written_rows import write_rows

START = 1_483_228_800

ACCEPTED_US = 1_700_000_000_000_000


def config_of(folder):
    web = {"readings": {"timezone": "Europe/Madrid"}}
    return config_from({"data_directory": str(folder), "output": {"path": "output", "all": True}, "web": web})


def reading(seconds, no2, station="Retiro", **others):
    return {"station": station, "time": START + seconds, "no2": no2, "lat": 40.4, "lon": -3.7, **others}


def write(folder, readings, slot=0, accepted_us=ACCEPTED_US, publisher="city", published_us=None):
    rows = [Row(0, 1, publisher, 1, 1, published_us, accepted_us, accepted_us, one, [], []) for one in readings]
    write_rows(LocalDisk(folder / "output"), slot, rows)


async def values(history, days=7, quantity="no2"):
    await history.catch_up()
    return [point.value for point in (await history.chart("Retiro", quantity, days)).points]


def merge_journal(folder):
    """Put all values of a history into the sorted tables, as in the releases without a journal."""
    with transaction(next(folder.glob("history/*.sqlite")), writes=True) as index:
        index.merge()


def public_history(config, quantities):
    """Return the history that `web.user` sees."""
    return History(config, Quantities(quantities), Visitor(KnownUsers(config), config.web.user), Limits())


async def recent(history, quantity, seconds):
    """Return each station's readings in the `seconds` before its newest one."""
    return await history._read(lambda index: index.recent(quantity, seconds * 1000 or 1, RECENT_MAX)) or []
