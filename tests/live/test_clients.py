"""`kittiwake clients` ends the connections of real paho clients over TLS, on each of two workers."""

import contextlib
import json
import queue
import ssl

import paho.mqtt.client as paho
import pytest

from bench.common.process import free_ports
from tests.support.waiting import WAIT_LIMIT_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@contextlib.contextmanager
def device(trusted, port, name):
    """Yield a queue that gets the reason for the end of a paho client's connection."""
    version, events = paho.CallbackAPIVersion.VERSION2, queue.SimpleQueue()
    client = paho.Client(version, name, protocol=paho.MQTTv5, reconnect_on_failure=False)
    client.tls_set_context(trusted)
    client.on_connect = lambda *_: events.put("connected")
    client.on_disconnect = lambda _client, _data, _flags, reason, _properties: events.put(str(reason))
    client.connect("127.0.0.1", port)
    client.loop_start()
    try:
        assert events.get(timeout=WAIT_LIMIT_S) == "connected"
        yield events
    finally:
        client.disconnect()
        client.loop_stop()


def test_a_disconnect_reaches_a_tls_client_on_each_worker_and_is_logged_once(account):
    account.printed(["kittiwake", "tls", "new", "broker.city.example"])
    trusted, port = ssl.create_default_context(cadata=(account.work / "ca.pem").read_text()), free_ports(2)
    settings = {
        "client_port": {"port": 0, "tls": {"certificate": "server.pem", "key": "server.key"}},
        "mqtt": {"port": port},
        "metrics": {"port": 0},
        "web": {"enabled": False},
    }
    config, log = account.write("broker.yaml", json.dumps(settings)), account.work / "log"
    with log.open("w") as file:
        broker = account.popen(["kittiwake", "up", "--config", config], stderr=file)
    wait_for(lambda: "ready on" in log.read_text() or broker.poll() is not None, log.read_text)

    def kittiwake(*words):
        return account.printed(["kittiwake", *words, "--config", config])

    kittiwake("scale", "workers=2")
    with contextlib.ExitStack() as stack:
        ends = {f"d{one}": stack.enter_context(device(trusted, port, f"d{one}")) for one in range(40)}
        listed = json.loads(kittiwake("clients", "--prefix", "d", "--json"))["clients"]
        chosen = {one["connection_point"]: one["client_id"] for one in listed}
        assert len(chosen) == 2
        for name in chosen.values():
            kittiwake("clients", "disconnect", name)
            assert ends.pop(name).get(timeout=WAIT_LIMIT_S) == "Administrative action"
        assert all(one.empty() for one in ends.values())
    wait_for(lambda: log.read_text().count("disconnected the client") == 2, log.read_text)
    assert log.read_text().count("starting to scale (operation 1): connection_points from 1 to 2") == 1
