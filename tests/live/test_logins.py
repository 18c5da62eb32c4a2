"""Tests logins to a real cluster by password, token and external directory, and that no secret leaks.

The last test stops the cluster.
"""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import threading
import time
import urllib.request
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import aiohttp
import pytest

from bench.common.process import free_ports
from cluster import connect
from cluster.errors import ConnectionLostError
from cluster.users.secrets import made_secret, stored_password, stored_secret
from cluster.wire import frames
from cluster.wire.codec import encode_frame
from tests.support.processes import COMMAND, Up, eventually, printed
from tests.support.users.tokens import ISSUER, keys, public, token
from tests.support.waiting import WAIT_LIMIT_S

pytestmark = pytest.mark.live

SECRET = made_secret(b"kittiwake-live-tests")
PASSWORD = "correct-horse-battery"
WRONG = "wrong-horse-battery"
SECRETS = (SECRET, PASSWORD, WRONG)


class Directory(BaseHTTPRequestHandler):
    """A mock user directory over HTTP that accepts the user `luis`."""

    def do_POST(self) -> None:
        """Answer a login request."""
        said = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        answer = json.dumps({"role": "operator", "seconds": 60}).encode()
        self.send_response(200 if (said["user"], said["password"]) == ("luis", PASSWORD) else 403)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, format: str, *arguments: object) -> None:
        """Suppress request logging."""


@pytest.fixture(scope="module")
def directory() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Directory) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/login"
        server.shutdown()


@pytest.fixture(scope="module")
def up(tmp_path_factory: pytest.TempPathFactory, directory: str) -> Iterator[Up]:
    folder = tmp_path_factory.mktemp("secrets")
    (folder / "jwks.json").write_text(keys(public("ES", "ES256", kid="one")))
    users = folder / "users.yaml"
    users.touch(mode=0o600)
    users.write_text(
        f"hook: {{url: '{directory}'}}\n"
        f"tokens: {{issuer: '{ISSUER}', audience: kittiwake, keys: jwks.json}}\n"
        "roles: {all: {publish: all, receive: all}, operator: {receive: all}}\n"
        "users:\n"
        f'  device: {{role: all, secrets: ["{stored_secret(SECRET)}"]}}\n'
        f'  maria: {{role: all, secrets: ["{stored_password(PASSWORD, bytes(16))}"]}}\n'
    )
    made = Up(folder, name="secrets", users="users.yaml", client_port={"port": free_ports(1)}, metrics={"port": 0})
    try:
        yield made.start()
    finally:
        made.kill_everything()


def test_guests_are_admitted_according_to_the_directory_and_their_tokens(up: Up) -> None:
    async def story() -> None:
        url = up.endpoints[0]
        more = {"connect_timeout_s": WAIT_LIMIT_S, "reconnect": False}
        async with connect(url, user="luis", password=PASSWORD, **more) as luis:
            stream = await luis.subscribe("exists n")
            now = int(time.time())
            async with connect(url, password=token(exp=now + 600, iat=now - 60, role="all"), **more) as ana:
                assert ana.client_id.startswith("ana/")
                await ana.publish({"n": 1})
                assert (await stream.take(1))[0].publisher == ana.client_id
        with pytest.raises(ConnectionLostError, match="the name or the secret is wrong"):
            await connect(url, user="luis", password=WRONG, **more)

    asyncio.run(story())


@pytest.mark.slow
def test_a_client_is_disconnected_when_its_token_expires(up: Up) -> None:
    async def story() -> None:
        ends = int(time.time()) + 10
        password = token(exp=ends, iat=ends - 60, role="all")
        ana = await connect(up.endpoints[0], password=password, connect_timeout_s=WAIT_LIMIT_S, reconnect=False)
        await eventually(lambda: ana.closed)
        assert time.time() >= ends - 0.1  # the connection point looks at the clock every 50 ms
        with pytest.raises(ConnectionLostError) as raised:
            await ana.publish({"n": 2})
        assert raised.value.code == "expired"

    asyncio.run(story())


def test_the_console_opens_with_the_printed_key_and_for_an_operator_of_the_directory(up: Up) -> None:
    async def story() -> None:
        await eventually(lambda: "the console: " in up.stderr)
        url = re.findall(r"the console: (\S+)", up.stderr)[0]
        key = printed([*COMMAND, "web", "--print-key", "--config", str(up.config_path)]).strip()
        assert key not in up.stderr
        device = connect(up.endpoints[0], user="device", password=SECRET, connect_timeout_s=WAIT_LIMIT_S)
        async with aiohttp.ClientSession() as http, device:

            async def ask(name, bearer="", **body):
                return await http.post(f"{url}/{name}", json=body, headers={"Authorization": f"Bearer {bearer}"})

            restricted = await (await ask("login", user="device", password=SECRET)).json()
            assert "role operator" in await (await ask("clients", restricted["token"])).text()
            login = await (await ask("login", user="luis", password=PASSWORD)).json()
            async with await ask("listen", login["token"], text="n == 7") as stream:
                assert json.loads(await stream.content.readline()) == {"count": 0, "newest": []}
                await device.publish({"n": 7})
                while not (frame := json.loads(await stream.content.readline()))["count"]:
                    pass
                assert frame["newest"][0]["publisher"] == device.client_id
                (listener,) = (await (await ask("clients", key, prefix="luis/console")).json())["clients"]
                assert listener["sent"] == 1

    asyncio.run(asyncio.wait_for(story(), WAIT_LIMIT_S))


async def log_in(url: str) -> None:
    """Log in by every method, with both valid and invalid credentials."""
    for user, password in (("device", SECRET), ("maria", PASSWORD), ("maria", PASSWORD)):
        async with connect(url, user=user, password=password, connect_timeout_s=WAIT_LIMIT_S) as client:
            await client.publish({"n": 1})
    for user, password in (("device", WRONG), ("maria", WRONG), (WRONG[:5], WRONG)):
        with pytest.raises(ConnectionLostError, match="the name or the secret is wrong"):
            await connect(url, user=user, password=password, connect_timeout_s=WAIT_LIMIT_S)


def send_damaged(port: int) -> None:
    """Send malformed login frames that contain a secret."""
    whole = encode_frame(frames.Hello(1, "device/1", 5, 10, user="device", password=SECRET))
    for data in (whole[:-1] + b"\xff", whole + whole, whole[:4] + b"\x9f" + whole[5:], whole[:-5]):
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(data)
            client.shutdown(socket.SHUT_WR)
            client.recv(1000)


def test_a_secret_shows_nowhere(up: Up) -> None:
    url = up.endpoints[0]
    asyncio.run(log_in(url))
    send_damaged(int(url.rpartition(":")[2]))
    environment = {**os.environ, "KITTIWAKE_USER": "device", "KITTIWAKE_PASSWORD": SECRET}
    done = subprocess.run(
        [*COMMAND, "pub", "--url", url], input=b'{"n": 2}\n', capture_output=True, env=environment, timeout=WAIT_LIMIT_S
    )
    assert done.returncode == 0, done.stderr

    _, status = up.status()
    seen = {"pub": done.stdout + done.stderr, "status": repr(status).encode()}
    for member in status["members"]:
        if member.get("metrics_address"):
            with urllib.request.urlopen(f"http://{member['metrics_address']}/metrics", timeout=WAIT_LIMIT_S) as page:
                seen[f"metrics of {member['layer']}"] = page.read()
    arguments = [
        Path(f"/proc/{pid}/cmdline").read_bytes() for pid in up.family if Path(f"/proc/{pid}/cmdline").exists()
    ]
    seen["arguments"] = b"\n".join(arguments)
    logs = {Path(os.fsdecode(found)) for found in re.findall(rb"(/[^\0= ]+/ray/session)/", seen["arguments"])}
    assert logs, "Ray's folder is named in the arguments of its processes"
    for moment in ("running", "ended"):  # Ray's log folder may be deleted at shutdown
        for path in (path for folder in (up.config_path.parent, *logs) for path in folder.rglob("*")):
            if path.is_file():
                seen[f"{path}, {moment}"] = path.read_bytes()
        if moment == "running":
            assert up.stop(signal.SIGINT) == 0
    refused = re.compile(rb"login refused: user 'maria'( from 127.0.0.1)?: the password is wrong")
    assert any(map(refused.search, seen.values())), "operators are told why"
    assert len(seen) > 20
    for secret in SECRETS:
        assert not [name for name, text in seen.items() if secret.encode() in text]
