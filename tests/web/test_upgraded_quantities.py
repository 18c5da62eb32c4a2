"""An upgrade does not change which quantities the default map offers."""

import contextlib
import time
from functools import partial

import aiohttp
import msgspec
import pytest

from actors.broker.clients.service_login import local_client
from actors.broker.storage.store import CoordinatorStore, store_path
from actors.services.web.history import index
from actors.services.web.site import Site
from cluster.coordinator.stored_state import StoredState
from cluster.helpers import log_once
from tests.support.brokers.edge import edge_broker
from tests.support.waiting import until
from tests.support.web.browser import served
from tests.support.web.history import write
from tests.web.fleet_site import json_when

FLAT = {"station": "flat-7", "lat": 40.4, "lon": -3.7, "door_code": 4711}
CHART = "/history?station=flat-7&quantity=door_code&days=1"


def leave_data(folder, first_missing_field, indexed):
    """Write the coordinator's state and the history's index as an earlier release leaves them."""
    if first_missing_field:
        fields = msgspec.to_builtins(StoredState(users=None))[
            : StoredState.__struct_fields__.index(first_missing_field)
        ]
        with contextlib.closing(CoordinatorStore(store_path(folder))) as store:
            store.write(msgspec.msgpack.encode(fields), None)
    if indexed:
        index.prepare(folder / "history" / "earlier.sqlite", indexed)


@pytest.mark.full(after=2)
@pytest.mark.parametrize(
    ("first_missing_field", "indexed", "is_shown"),
    [
        pytest.param("deleted", None, False, id="0.20.9 without a history"),
        pytest.param("finds_quantities", ["no2", ""], True, id="0.22"),
        pytest.param("deleted", ["no2"], False, id="0.20.9"),
        pytest.param(None, ["no2"], False, id="0.20.9 and --fresh"),
        pytest.param("finds_quantities", ["no2"], False, id="0.21"),
        pytest.param("finds_quantities", None, True, id="0.22 without a history"),
        pytest.param(None, None, True, id="new"),
    ],
)
async def test_the_map_shows_what_it_showed(tmp_path, caplog, monkeypatch, first_missing_field, indexed, is_shown):
    leave_data(tmp_path, first_missing_field, indexed)
    write(tmp_path, [FLAT], accepted_us=time.time_ns() // 1000)
    for is_local in (True, True, False):  # a restart, and then `kittiwake web --url`
        monkeypatch.setattr(log_once, "_logged", set())
        caplog.clear()
        async with edge_broker(tmp_path, output={"path": "output", "all": True}) as broker:
            assert broker.config.directory == tmp_path
            site = Site(broker.config, partial(local_client, broker.config), local=is_local)
            async with served(site) as url, aiohttp.ClientSession(url) as http:
                await until(lambda site=site: site.finds_quantities.is_set() or "web.quantities" in caplog.text)
                assert site.finds_quantities.is_set() == is_shown
                if is_local and is_shown:
                    await json_when(http, CHART, lambda chart: chart.get("values") == [4711])
                elif is_local:
                    await json_when(http, "/history?station=flat-7&quantity=no2", lambda chart: not chart["filling"])
                    assert (await http.get(CHART)).status == 404
                    assert "door_code" not in await (await http.get("/about")).text()
