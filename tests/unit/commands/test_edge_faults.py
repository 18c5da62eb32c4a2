"""`edge status` reports the broker's faults that keep readings from the uplink."""

from types import SimpleNamespace

import msgspec
import pytest

from actors.tools.commands import edge
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.health.verdict import Fault, slowing_finding


@pytest.mark.parametrize(("cause", "found"), [(TimeoutError(), ["stalled"]), (ConnectionRefusedError(), [])])
def test_a_silent_broker_is_stalled_and_one_that_is_being_replaced_is_not(monkeypatch, tmp_path, cause, found):
    async def read_status(_):
        raise KittiwakeError("no answer") from cause

    monkeypatch.setattr("actors.broker.clients.admin_client.read_status", read_status)
    monkeypatch.setattr(edge, "running_at", lambda _: SimpleNamespace(config=Config()))
    assert [one.cause for one in edge._broker_findings(tmp_path)[0]] == found


def test_slowed_publishers_are_the_only_warning_of_the_broker(monkeypatch, tmp_path):
    slowed = slowing_finding("disk", "worker 0", 3, is_fault=False)

    async def read_status(_):
        return {"health": [], "warnings": msgspec.to_builtins([Fault("sink", "a", "problem", "", ""), slowed])}

    monkeypatch.setattr("actors.broker.clients.admin_client.read_status", read_status)
    monkeypatch.setattr(edge, "running_at", lambda _: SimpleNamespace(config=Config()))
    assert edge._broker_findings(tmp_path) == ([], [slowed])
