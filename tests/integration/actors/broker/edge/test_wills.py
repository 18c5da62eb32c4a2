"""A real stop writes the wills to disk before it closes the files."""

import asyncio

from actors.broker.edge.broker import single_process_broker
from cluster.config import ClientPort, Config, Metrics, MqttSettings
from cluster.mqtt.packets import PublishPacket, Will
from tests.support.mqtt.device import Device


def test_a_restart_publishes_only_the_wills_of_devices_that_stay_away(tmp_path):
    def broker(hold_s):
        mqtt, metrics = MqttSettings(port=0, will_hold_s=hold_s), Metrics(enabled=False)
        return single_process_broker(
            Config(data_directory=str(tmp_path), client_port=ClientPort(port=0), mqtt=mqtt, metrics=metrics)
        )

    async def connect(running, name, **fields):
        return await Device(4).connect(int(running.mqtt_addresses[0].rpartition(":")[2]), name, **fields)

    async def run():
        async with broker(600) as running:
            for name in ("back", "persistent", "away"):
                will = Will(f"state/{name}", b"offline", 1, True)
                await connect(running, name, will=will, clean_start=name != "persistent")
        async with broker(600) as running:
            await connect(running, "persistent", clean_start=False)
            await (back := await connect(running, "back")).subscribe("state/#")
        async with broker(0) as running:
            await (watcher := await connect(running, "watcher")).subscribe("state/#")
            assert await watcher.message() == ("state/away", b"offline")
            watcher.send(PublishPacket("state/end", b""))
            assert await watcher.message() == ("state/end", b"")
        assert await back.ended() == []
        await Device.close_all()

    asyncio.run(run())
