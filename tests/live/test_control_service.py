"""Kills Ray's control service (GCS) under `kittiwake up`: traffic continues, and the cluster can be restarted."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

import pytest

from bench.common.process import free_ports
from tests.live.support import control_service
from tests.live.traffic import traffic
from tests.support.processes import Up
from tests.support.waiting import deadline, wait_for

pytestmark = pytest.mark.live

RAY_GIVES_UP_S = 10
"""How long Ray waits for its control service before it stops all nodes and drivers. The default is 60 s."""


@pytest.mark.slow
def test_traffic_goes_on_without_rays_control_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_gcs_rpc_server_reconnect_timeout_s", str(RAY_GIVES_UP_S))
    up = Up(tmp_path, name="control", client_port={"port": free_ports(1)}, layers={"matchers": 2})

    async def story() -> None:
        async with traffic(up) as made:
            os.kill(control_service(up), signal.SIGKILL)
            trips = made.round_trips
            async with deadline():
                while made.round_trips < trips + 20:  # subscriptions are opened and closed as well
                    await asyncio.sleep(0.02)

    try:
        up.start()
        endpoints, (_, before) = up.endpoints, up.status()
        asyncio.run(story())
        wait_for(lambda: "Ray's control service does not answer" in up.stderr, "nobody was told")
        wait_for(lambda: up.ended, "Ray has not given up")
        wait_for(lambda: not up.left_over(), lambda: f"still running: {up.left_over()}")
        up.assert_gone()

        up.start()
        code, after = up.status()
        assert (code, up.endpoints) == (0, endpoints)
        assert after["epoch"] > before["epoch"]
        assert up.stop(signal.SIGTERM) == 0
        up.assert_gone()
    finally:
        up.kill_everything()
