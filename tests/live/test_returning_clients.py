"""Real MQTT clients return after every disruption, and suspended processes let no older login win."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from itertools import product

import pytest

from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, DisconnectPacket, PubackPacket, PublishPacket, Will
from cluster.mqtt.reasons import Reason
from tests.live.support import Machine
from tests.support.brokers.listeners import free_ports
from tests.support.mqtt.device import Device
from tests.support.outside import NODE, PREFIX
from tests.support.processes import end
from tests.support.users.certificates import Authority
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

REPLACEMENT_S = 20
SLOW_START = "import os, time\nwhile os.path.exists({flag!r}):\n    time.sleep(0.1)\n"
MQTT_JS = """
const [library, port, clientId, ca, persistent] = process.argv.slice(1);
const options = { clientId, clean: !persistent, ...(ca && { ca: require("fs").readFileSync(ca) }) };
const client = require(library).connect(`${ca ? "mqtts" : "mqtt"}://127.0.0.1:${port}`, options);
client.on("error", () => {}).on("message", (_, data) => console.log(`${data}`)).subscribe("call", { qos: 1 });
"""
PAHO = """
import sys
from paho.mqtt.client import CallbackAPIVersion, Client
port, name, ca, persistent = sys.argv[1:]
client = Client(CallbackAPIVersion.VERSION2, name, clean_session=not persistent)
if ca:
    client.tls_set(ca)
client.on_connect = lambda *_: client.subscribe("call", 1)
client.on_message = lambda *given: print(given[-1].payload.decode(), flush=True)
client.connect("127.0.0.1", int(port))
client.loop_forever()
"""


class Broker:
    """`kittiwake up` with two workers. No new process starts while the file `flag` exists."""

    def __init__(self, folder):
        self.authority, self.flag = Authority(folder), folder / "slow"
        self.port, self.tls_port = free_ports(2)
        tls = dict(zip(("certificate", "key"), map(str, self.authority.certificate("127.0.0.1")), strict=True))
        settings = {"data_directory": "data", "client_port": {"port": 0}, "timing": {"role_lost_ms": 30_000}}
        settings |= {"metrics": {"enabled": False}, "web": {"enabled": False}}
        settings |= {"mqtt": {"port": self.port, "listeners": [{"port": self.tls_port, "tls": tls}]}}
        (folder / "sitecustomize.py").write_text(SLOW_START.format(flag=str(self.flag)))
        self.machine = Machine(folder / "machine", settings)
        self.process = self.machine.start("up", PYTHONPATH=str(folder))

    def worker(self, slot):
        rows = self.machine.status()["members"]
        return next(row for row in rows if (row["layer"], row["slot"]) == ("connection_point", slot))

    def coordinator_pid(self):
        return self.machine.status()["coordinator"]["pid"]


@pytest.fixture
def broker(tmp_path):
    broker = Broker(tmp_path)
    try:
        assert broker.process.stdout.readline(), "the cluster has not started"
        broker.machine.run("scale", "workers=2")
        yield broker
    finally:
        broker.flag.unlink(missing_ok=True)
        broker.process.terminate()
        print(*broker.process.communicate())


def commands(broker):
    """Yield each client's name and command. There are two of each kind, because the kernel chooses their workers."""
    for ca, persistent, copy in product(("", str(broker.authority.file)), ("", "persistent"), "12"):
        port, kind = str(broker.tls_port if ca else broker.port), f"{'tls' if ca else 'tcp'}{persistent}{copy}"
        yield f"js-{kind}", [NODE, "-e", MQTT_JS, PREFIX / "node_modules/mqtt", port, f"js-{kind}", ca, persistent]
        yield f"paho-{kind}", [sys.executable, "-c", PAHO, port, f"paho-{kind}", ca, persistent]
        options = ["-i", f"sub-{kind}", *["--cafile", ca] * bool(ca), *["-c"] * bool(persistent)]
        yield f"sub-{kind}", ["mosquitto_sub", "-h", "127.0.0.1", "-p", port, "-t", "call", "-q", "1", *options]


@pytest.mark.skipif(shutil.which("mosquitto_sub") is None, reason="mosquitto-clients (Debian) is not installed")
@pytest.mark.skipif(not (PREFIX / "installed").exists(), reason="Node-RED and MQTT.js: run .ci/node-clients")
def test_clients_with_default_settings_return(broker, tmp_path):
    clients = {}

    def call(word):
        def missing():
            assert not [name for name, one in clients.items() if one.poll() is not None], f"exited before {word!r}"
            return [name for name in clients if word not in (tmp_path / name).read_text()]

        publish = ["mosquitto_pub", "-h", "127.0.0.1", "-p", str(broker.port), "-t", "call", "-q", "1", "-r", "-m"]
        subprocess.run([*publish, word], check=True)
        wait_for(lambda: not missing(), lambda: f"{missing()} do not get {word!r}")

    with ExitStack() as stack:
        for name, command in commands(broker):
            clients[name] = subprocess.Popen(command, stdout=stack.enter_context((tmp_path / name).open("w")))
            stack.callback(end, clients[name])
        call("started")
        broker.flag.touch()
        os.kill(broker.worker(1)["pid"], signal.SIGKILL)
        time.sleep(REPLACEMENT_S)
        assert broker.machine.status()["state"] == "recovering"
        broker.flag.unlink()
        call("replaced")
        os.kill(broker.coordinator_pid(), signal.SIGKILL)
        wait_for(lambda: broker.machine.status().get("state") == "serving", "no coordinator takes over")
        call("succeeded")
        broker.machine.run("scale", "workers=1")
        call("shrunk")


@contextmanager
def suspended(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_a_suspended_worker_and_a_lost_coordinator_let_the_newest_login_win(broker):
    worker = broker.worker(1)
    own_port = int(worker["mqtt_address"].rpartition(":")[2])

    def will(name):
        return Will(f"state/{name}", b"offline", 1, True)

    async def come_online(name):
        """Log in at the shared port. Like a device, abandon the logins that reach a suspended worker."""
        while True:
            device = Device()
            try:
                await asyncio.wait_for(device.connect(broker.port, name, will=will(name)), 3)
            except TimeoutError:
                device.drop()
                await asyncio.sleep(0.05)
            else:
                device.send(PublishPacket(f"state/{name}", b"online", retain=True))
                return device

    async def scenario():
        await (watcher := await Device().connect(broker.port, "watcher")).subscribe("state/#")
        old = {name: await Device().connect(own_port, name, will=will(name)) for name in ("polite", "silent")}
        with suspended(worker["pid"]):
            _, abandoned = await asyncio.open_connection("127.0.0.1", own_port)
            abandoned.write(encode(ConnectPacket(version=5, client_id="impatient", will=will("impatient")), 5))
            abandoned.close()
            old["polite"].send(PublishPacket("state/last", b"words"), DisconnectPacket())
            await asyncio.sleep(0.1)
            returning = asyncio.gather(*map(come_online, names := ["impatient", *old]))
            await asyncio.wait([returning], timeout=20)
        for device in await returning:
            device.send(PublishPacket("alive", b"", 1, packet_id=1))
            await device.get(PubackPacket)
        await asyncio.sleep(1)  # for a late will
        watcher.send(PublishPacket("state/end", b""))
        seen = []
        while (message := await watcher.message())[0] != "state/end":
            seen.append(message)
        assert dict(seen) == {"state/last": b"words"} | {f"state/{name}": b"online" for name in names}
        assert ("state/polite", b"offline") not in seen

        older = [await Device().connect(own_port, f"d{number}") for number in range(16)]
        os.kill(coordinator := broker.coordinator_pid(), signal.SIGSTOP)
        try:
            newer = await asyncio.gather(*(Device().connect(broker.port, f"d{number}") for number in range(16)))
        finally:
            os.kill(coordinator, signal.SIGKILL)
        wait_for(lambda: broker.machine.status().get("state") == "serving", "no coordinator takes over")
        for loser, winner in zip(older, newer, strict=True):
            assert [one.reason for one in await loser.ended()] == [Reason.SESSION_TAKEN_OVER]
            await winner.subscribe("alive")
        await Device.close_all()

    asyncio.run(scenario())
