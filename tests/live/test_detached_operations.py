"""Page logins, sinks, NGSI, a reload, a backup and its restore on a detached cluster, as the manual describes them."""

import base64
import contextlib
import json
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import yaml

from bench.common.process import free_ports
from tests.live.nodes_support import pytestmark  # noqa: F401
from tests.live.support import Machine, settings_for
from tests.support.waiting import wait_for

CUSTOMER = {"receive": 'customer == "{user}"', "past": "31d"}
JSON = {"Content-Type": "application/json"}


@pytest.fixture
def hook():
    """An HTTP server that records the bodies it accepts, and answers 503 while `is_down` is set."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body, is_down = self.rfile.read(int(self.headers["Content-Length"])), server.is_down
            server.bodies += [] if is_down else [f"{self.path} {body.decode()}"]
            self.send_response(503 if is_down else 204)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.bodies, server.is_down = f"http://127.0.0.1:{server.server_port}", [], False
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def request(opener, url, body=None, headers=()):
    data = None if body is None else json.dumps(body).encode()
    with opener.open(urllib.request.Request(url, data, JSON | dict(headers))) as response:
        return json.loads(response.read() or "null")


@pytest.mark.slow
def test_a_detached_cluster_is_operated_backed_up_and_restored(raylets, store_url, postgres_server, hook, tmp_path):
    port, browser = free_ports(1), urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    settings = settings_for(raylets, store_url) | {
        "client_port": {"port": port, "tls": {"certificate": "server.pem", "key": "server.key"}},
        "output": {"path": "output", "all": True, "segment_age_s": 0.2},
        "web": {"port": 0, "login": "required", "readings": {"station": "truck"}, "quantities": ["temp"]},
        "ngsi": {"port": 0, "endpoints": [f"{hook.url}/ngsi"]},
        "conditions": {"warm": "temp is number then when temp > 8 per customer, truck"},
        "sinks": {"chat": {"filter": "condition == 'warm'", "webhook": {"url_file": "chat.url"}}},
    }
    node, file = Machine(tmp_path / "node", settings), tmp_path / "node/city.yaml"
    file.with_name("chat.url").write_text(f"{hook.url}/chat")
    node.run("tls", "new", "localhost", "127.0.0.1")
    secrets = {"boss": node.run("user", "add", "boss", "--role", "operator")[0].strip()}
    exported = node.run("user", "export")[0]
    file.with_name("edited.yaml").write_text(
        exported.replace("\nroles:\n", f"\nroles:\n  customer: {json.dumps(CUSTOMER)}\n")
    )
    node.run("user", "apply", "edited.yaml")
    secrets["acme"] = node.run("user", "add", "acme", "--role", "customer")[0].strip()
    login = {"KITTIWAKE_USER": "boss", "KITTIWAKE_PASSWORD": secrets["boss"]}
    basic = {"Authorization": "Basic " + base64.b64encode(f"boss:{secrets['boss']}".encode()).decode()}

    def publish(truck, temp):
        reading = {"truck": truck, "customer": truck[:4], "temp": temp, "lat": 48, "lon": 11}
        node.run("pub", "--ca", "ca.pem", json.dumps(reading), **login)

    def arrives(path, text):
        wait_for(lambda: any(one.startswith(path) and text in one for one in hook.bodies), lambda: str(hook.bodies))

    def check_page(alarms):
        wait_for(lambda: "url" in node.status()["environment"].get("web", {}), "there is no page")
        url = node.status()["environment"]["web"]["url"]
        request(browser, url + "login", {"user": "acme", "password": secrets["acme"]})

        def active():
            with contextlib.suppress(OSError):
                return sorted(one["station"] for one in request(browser, url + "conditions")["active"])

        def history(truck):
            return request(browser, f"{url}history?station={truck}&quantity=temp")["values"]

        wait_for(lambda: active() == alarms, lambda: f"the page has the alarms {active()}")
        wait_for(lambda: history("acme-1"), "the page has no history")
        assert not history("bolt-1")

    @contextlib.contextmanager
    def ngsi():
        with node.start("ngsi") as server:
            try:
                url = server.stdout.readline().strip() or pytest.fail(server.stderr.read())
                yield lambda path, body=None: request(browser, f"{url}/v2/{path}", body, basic)
            finally:
                server.terminate()

    assert "WARNING" not in node.run("up", "--detach")[1]
    assert node.status()["sinks"]["chat"]["state"] == "running"
    settings["conditions"]["warm"] = "temp is number then when temp > 6 per customer, truck"
    file.write_text(json.dumps(settings | {"durable": {"sessions": 500}}))
    assert "applied durable.sessions, conditions.warm" in node.run("reload")[0]
    publish("bolt-1", 7)
    publish("acme-1", 7)
    arrives("/chat", "acme-1")
    check_page(["acme-1"])
    with ngsi() as call:
        subject, target = {"entities": [{"idPattern": ".*"}]}, {"http": {"url": f"{hook.url}/ngsi"}}
        call("subscriptions", {"subject": subject, "notification": target})
        call("entities?options=keyValues", {"id": "first", "type": "Station", "no2": 45})
        arrives("/ngsi", "first")
        hook.is_down = True
        call("entities?options=keyValues", {"id": "queued", "type": "Station", "no2": 46})
    publish("acme-2", 9)
    assert "warning" not in node.run("backup", str(tmp_path / "monday.zip"))[1]
    node.run("stop")

    # The manual's way back to several machines.
    node.run("restore", str(tmp_path / "monday.zip"), "--directory", str(restored := tmp_path / "restored"))
    for name in ("server.key", "chat.url", "data"):
        file.with_name(name).rename(tmp_path / name)
    again = yaml.safe_load((restored / "broker.yaml").read_text())
    again["store"]["url"], again["ray"]["address"] = postgres_server.new_database(), raylets.address
    again["output"]["path"] = str(tmp_path / "new output")
    (restored / "broker.yaml").write_text(json.dumps(again))
    node.config = restored / "broker.yaml"
    node.run("store", "import")
    hook.is_down = False
    node.run("up", "--detach")
    arrives("/chat", "acme-2")
    publish("acme-3", 7)
    arrives("/chat", "acme-3")
    check_page(["acme-1", "acme-2", "acme-3"])
    with ngsi() as call:
        assert [one["id"] for one in call("entities")] == ["first", "queued"]
        arrives("/ngsi", "queued")
    node.run("stop")
