"""Real paho clients over TLS on two workers lose their connections with their certificate or their token's key."""

import contextlib
import json
import queue
import time

import paho.mqtt.client as paho
import pytest

from actors.broker.storage.users_file import write_users
from tests.support.brokers.listeners import free_ports, trusting
from tests.support.clients.cli import kittiwake
from tests.support.processes import Up
from tests.support.users.certificates import Authority
from tests.support.users.tokens import ISSUER, keys, public, token
from tests.support.waiting import WAIT_LIMIT_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@contextlib.contextmanager
def device(port, name, context, password=None):
    """Yield the queue of a connected client's events."""
    client, events = (
        paho.Client(paho.CallbackAPIVersion.VERSION2, name, reconnect_on_failure=False),
        queue.SimpleQueue(),
    )
    client.tls_set_context(context)
    if password:
        client.username_pw_set("token", password)
    client.on_connect = lambda _client, _data, _flags, reason, _properties: events.put(str(reason))
    client.on_disconnect = lambda *_: events.put("disconnected")
    client.connect("127.0.0.1", port)
    client.loop_start()
    try:
        assert events.get(timeout=WAIT_LIMIT_S) == "Success"
        yield events
    finally:
        client.disconnect()
        client.loop_stop()


def test_a_revoked_certificate_and_a_removed_key_end_connections_on_every_worker(tmp_path):
    def ends(devices, change):
        began_s = time.monotonic()
        change()
        assert [events.get(timeout=WAIT_LIMIT_S) for events in devices] == ["disconnected"] * len(devices)
        print(f"disconnected after {time.monotonic() - began_s:.1f} s")

    authority, (port,), key_file = Authority(tmp_path), free_ports(1), tmp_path / "keys.json"
    server, stolen, kept = (authority.certificate(one, name=one) for one in ("127.0.0.1", "stolen", "kept"))
    tls = {"certificate": str(server[0]), "key": str(server[1]), "client_ca": str(authority.file)}
    tls["client_crl"] = str(authority.revoke(server[0]))
    key_file.write_text(keys(public("ES", "ES256"), public("ES2", "ES256")))
    users = {"roles": {"all": {"publish": "all"}}, "certificates": {"role": "all"}}
    users["tokens"] = {"issuer": ISSUER, "audience": "kittiwake", "keys": str(key_file)}
    write_users(tmp_path / "users.yaml", json.dumps(users))
    settings = {"client_port": {"port": 0, "tls": tls}, "mqtt": {"port": port}, "users": str(tmp_path / "users.yaml")}
    up = Up(
        tmp_path,
        **settings,
        metrics={"enabled": False},
        web={"enabled": False},
    )
    try:
        up.start()
        assert kittiwake("scale", "workers=2", "--config", str(up.config_path)).exit_code == 0
        with contextlib.ExitStack() as stack:

            def fleet(own, password=None):  # large enough to reach both workers
                context = trusting(authority, own)
                return [stack.enter_context(device(port, f"d{number}", context, password)) for number in range(12)]

            thieves, others = fleet(stolen), fleet(kept)
            leaked = fleet(None, token(role="all", iat=None, exp=time.time() + 600))
            ends(thieves, lambda: authority.revoke(stolen[0]))
            ends(leaked, lambda: key_file.write_text(keys(public("ES2", "ES256"))))
            assert all(events.empty() for events in others)
    finally:
        up.kill_everything()
