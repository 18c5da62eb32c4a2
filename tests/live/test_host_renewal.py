"""A device keeps its first ca.pem, and its connection, while the broker's certificate is renewed."""

import contextlib
import json
import queue
import socket
import ssl

import paho.mqtt.client as paho
import pytest

from bench.common.process import free_ports
from tests.support.waiting import WAIT_LIMIT_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


@contextlib.contextmanager
def device(trusted, host, port):
    """Yield a subscribed paho client, and the queue of its events."""
    client, events = paho.Client(paho.CallbackAPIVersion.VERSION2, reconnect_on_failure=False), queue.SimpleQueue()
    client.tls_set_context(trusted)
    client.on_connect = lambda one, *_: one.subscribe("t", 1)
    client.on_subscribe = lambda *_: events.put("subscribed")
    client.on_message = lambda _client, _data, message: events.put(message.payload)
    client.connect(host, port)
    client.loop_start()
    try:
        assert events.get(timeout=WAIT_LIMIT_S) == "subscribed"
        yield client, events
    finally:
        client.disconnect()
        client.loop_stop()


def served(trusted, host, port):
    """Return the broker's certificate, verified for this name."""
    with socket.create_connection(("127.0.0.1", port)) as tcp, trusted.wrap_socket(tcp, server_hostname=host) as tls:
        return tls.getpeercert(binary_form=True)


@pytest.mark.parametrize("command", ["edge", "up"])
def test_a_paho_client_that_trusts_only_the_first_ca_connects_after_two_renewals(account, command):
    account.printed(["kittiwake", "tls", "new", "broker.city.example"])
    trusted = ssl.create_default_context(cadata=(account.work / "ca.pem").read_text())
    trusted.verify_flags |= ssl.VERIFY_X509_STRICT
    port = free_ports(1)
    settings = {
        "client_port": {"port": 0, "tls": {"certificate": "server.pem", "key": "server.key"}},
        "mqtt": {"port": port},
        "metrics": {"port": 0},
        "web": {"enabled": False},
    }
    config, log = account.write("broker.yaml", json.dumps(settings)), account.work / "log"
    with log.open("w") as file:
        broker = account.popen(["kittiwake", command, "--config", config], stderr=file)
    wait_for(lambda: "ready on" in log.read_text() or broker.poll() is not None, log.read_text)

    def renew(*hosts):
        former = served(trusted, "broker.city.example", port)
        account.printed(["kittiwake", "tls", "renew", *hosts])
        wait_for(lambda: served(trusted, "broker.city.example", port) != former, log.read_text)

    with device(trusted, "127.0.0.1", port) as (_, received):
        with pytest.raises(ssl.SSLCertVerificationError):
            served(trusted, "mqtt.city.example", port)
        renew("mqtt.city.example")
        renew()
        newest = ssl.PEM_cert_to_DER_cert((account.work / "server.pem").read_text())
        assert served(trusted, "mqtt.city.example", port) == newest
        with device(trusted, "127.0.0.1", port) as (later, _):
            assert later.socket().getpeercert(binary_form=True) == newest
            later.publish("t", b"renewed", 1)
            assert received.get(timeout=WAIT_LIMIT_S) == b"renewed"
    assert "ERROR" not in log.read_text()
