"""The processes that do not scale report their load."""

import pytest

from actors.broker.clients import service_load
from actors.broker.edge.broker import single_process_broker
from actors.services.web.console.overview import cluster_screen
from cluster.config import config_from
from cluster.coordinator import service_loads
from tests.support.conversation import conversation
from tests.support.waiting import until


@pytest.mark.full
@conversation
async def test_a_load_is_shown_while_its_process_reports(tmp_path, monkeypatch):
    monkeypatch.setattr(service_load, "REPORT_S", 0.01)
    monkeypatch.setattr(service_loads, "VALID_MS", 300)
    sections = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "metrics": {"enabled": False, "interval_ms": 100}}
    async with single_process_broker(config_from({"data_directory": str(tmp_path), **sections})) as broker:

        def busy():
            loads = cluster_screen(broker.coordinator.status(), None, [], 0)["service_loads"]
            assert [tuple(one[1:3]) for one in broker.coordinator.service_loads.series()] == [
                ((name,), load) for name, load in loads.items()
            ]
            return {name for name, load in loads.items() if load > 0}

        with service_load.reporting_load(broker.config, "sinks"):
            await until(lambda: busy() == {"coordinator", "sinks"})
        await until(lambda: busy() == {"coordinator"})
