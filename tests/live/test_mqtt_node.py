"""Tests unmodified headless Node-RED, and MQTT.js over WebSocket, against `kittiwake up`."""

import asyncio
import json
import subprocess
from collections import defaultdict

import aiomqtt
import pytest

from tests.live.mqtt_support import ports  # noqa: F401
from tests.support.outside import NODE, PREFIX
from tests.support.processes import end, printed
from tests.support.waiting import WAIT_LIMIT_S, deadline

pytestmark = [
    pytest.mark.live,
    pytest.mark.skipif(not (PREFIX / "installed").exists(), reason="Node-RED and MQTT.js: run .ci/node-clients"),
]

SUBSCRIPTIONS = {
    "all": "red/#",
    "overlapping": "red/+",
    "filtered": "where/no2 > 40/red/#",
    "shared": "$share/v{version}/where/not (no2 > 50)/red/#",
    "alarm": "where/* then when no2 > 40 per topic/red/#",
}


def flows(port, version):
    """Yield nodes that publish what each subscription receives to `seen/VERSION/NAME`."""
    broker = f"broker{version}"
    address = {"broker": "127.0.0.1", "port": port, "protocolVersion": version}
    yield {"id": broker, "type": "mqtt-broker", "clientid": "", "cleansession": True, "keepalive": 60, **address}
    for name, text in SUBSCRIPTIONS.items():
        node, out = {"z": "tab", "broker": broker, "qos": "1", "x": 1, "y": 1}, f"{name}{version}"
        topic = text.format(version=version)
        yield node | {"id": f"in{out}", "type": "mqtt in", "topic": topic, "datatype": "json", "wires": [[out]]}
        yield node | {"id": out, "type": "mqtt out", "topic": f"seen/{version}/{name}", "wires": []}


async def seen_by_node_red(port):
    """Publish 30, 45, 60 and 20, and return the values that each Node-RED node forwarded."""
    seen, ready, ended = defaultdict(list), set(), set()
    async with deadline(), aiomqtt.Client("127.0.0.1", port, timeout=WAIT_LIMIT_S) as client:
        await client.subscribe("seen/#", qos=1)

        async def publish():
            probes = 0
            while len(ready) < 2 * len(SUBSCRIPTIONS):  # Node-RED does not report when it has subscribed
                probes += 1
                await client.publish(f"red/probe{probes}", '{"no2": 41}', qos=1)
                await asyncio.sleep(0.2)
            for value in (30, 45, 60, 20, 42):
                await client.publish("red/28", json.dumps({"no2": value}), qos=1)

        publishing = asyncio.create_task(publish())
        while len(ended) < 2 * len(SUBSCRIPTIONS):
            message = await anext(client.messages)
            payload = json.loads(message.payload)
            value = payload.get("attributes", payload)["no2"]
            if value in (41, 42):
                (ready if value == 41 else ended).add(message.topic.value)
            else:
                seen[message.topic.value].append(payload.get("what", value))
        await publishing
    return seen


def test_node_red_with_overlapping_subscriptions_in_both_versions(ports, tmp_path):  # noqa: F811
    nodes = [{"id": "tab", "type": "tab"}, *flows(ports[0], 4), *flows(ports[1], 5)]
    (tmp_path / "flows.json").write_text(json.dumps(nodes))
    settings = {"httpAdminRoot": False, "httpNodeRoot": False, "uiHost": "127.0.0.1", "credentialSecret": False}
    (tmp_path / "settings.js").write_text(f"module.exports = {json.dumps(settings)}")
    command = [NODE, PREFIX / "node_modules/node-red/red.js", "--no-telemetry", "--userDir", tmp_path, "flows.json"]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, cwd=tmp_path)
    try:
        seen = asyncio.run(seen_by_node_red(ports[0]))
    finally:
        end(process)
    expected = {
        "all": [30, 45, 60, 20],
        "overlapping": [30, 45, 60, 20],
        "filtered": [45, 60],
        "shared": [30, 45, 20],
        "alarm": ["entered", "left"],
    }
    assert seen == {f"seen/{version}/{name}": values for version in (4, 5) for name, values in expected.items()}


MQTT_JS = """
const [library, one, other] = process.argv.slice(1);
const { connectAsync } = require(library);
(async () => {
  for (const protocolVersion of [4, 5]) {
    const connect = (address) => connectAsync(`ws://127.0.0.1:${address}`, { protocolVersion, reconnectPeriod: 0 });
    const [sensor, page] = [await connect(one), await connect(`${other}/mqtt`)];
    const next = () => new Promise((resolve) => page.once("message", (topic, data) => resolve(`${topic} ${data}`)));
    await page.subscribeAsync("where/no2 > 40/js/#", { qos: 2 });
    const reading = next();
    for (const no2 of [39, 41]) await sensor.publishAsync("js/28", JSON.stringify({ no2 }), { qos: 2 });
    console.log(await reading);
    await page.subscribeAsync("burst", { qos: 1 });
    const [sent, seen] = [[...Array(100).keys()], []];
    const burst = new Promise((resolve) => page.on("message", (_, data) => seen.push(+data) == 100 && resolve()));
    await Promise.all([burst, ...sent.map((n) => sensor.publishAsync("burst", `${n}`, { qos: 1 }))]);
    console.log(`burst in order: ${seen.join() == sent.join()}`);
    const version = next();
    await page.subscribeAsync("$SYS/broker/version");
    console.log((await version).split(" ", 2).join(" "));
    await Promise.all([sensor.endAsync(), page.endAsync()]);
  }
})();
"""


def test_mqtt_js_over_websocket(ports):  # noqa: F811
    said = printed([NODE, "-e", MQTT_JS, str(PREFIX / "node_modules/mqtt"), *map(str, ports)], timeout_s=WAIT_LIMIT_S)
    expected = ['where/no2 > 40/js/28 {"no2":41}', "burst in order: true", "$SYS/broker/version kittiwake"]
    assert said.splitlines() == expected * 2
