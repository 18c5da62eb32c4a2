"""Runs a cluster on two hosts in network namespaces: `python -m tests.live.two_hosts FOLDER VENV VENV`. Needs root.

Each host runs its own installation as `nobody`, in a home with the files of `host_files`. Prints a JSON report.
"""

import json
import os
import secrets
import subprocess
import sys
from pathlib import Path

from bench.common.servers import PostgresServer
from bench.machines.hosts import BRIDGE_ADDRESS, Host, isolate
from bench.machines.site import CONFIGS, RAY_OPTIONS
from tests.live.host_files import add_namesakes, importers
from tests.support.installed import NOBODY
from tests.support.processes import COMMAND
from tests.support.waiting import wait_for

AS_NOBODY = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
RAY = (*AS_NOBODY, "env", "--chdir=/", "python", "-m", "ray.scripts.scripts")
"""Ray starts in `/`, as under systemd, because its own helper programs import from the working directory."""
KITTIWAKE = (*AS_NOBODY, "kittiwake")
EXCHANGE = """
import sys
from kittiwake import connect_sync

with connect_sync(sys.argv[1]) as subscriber, connect_sync(sys.argv[2]) as publisher:
    readings = subscriber.subscribe("n >= 2")
    for n in range(4):
        publisher.publish({"n": n})
    print([next(readings).attributes["n"] for _ in range(2)])
"""


def make_image(image: Path, store_url: str, head: Host) -> None:
    add_namesakes(image)
    (image / ".ray").mkdir()
    (image / ".ray/auth_token").write_text(secrets.token_hex(32))
    (image / "ray_bootstrap_config.yaml").write_text("{}")  # keeps Ray's head from asking for cloud metadata
    config = {
        "store": {"url": store_url},
        "ray": {"address": f"{head.address}:6379", "cpus_per_role": 0.5},
        "layers": {"connection_points": 2},
        "client_port": {"host": "0.0.0.0", "port": 7400, "insecure": True},
        "lanes": {"tls": {"ca": "lanes-ca.pem", "certificate": "lanes.pem", "key": "lanes.key"}},
        "mqtt": {"enabled": False},
        "timing": {"role_lost_ms": 30_000},
    }
    (image / "broker.yaml").write_text(json.dumps(config))
    subprocess.run([*COMMAND, "tls", "new", "--lanes", "--directory", image], check=True, stdout=sys.stderr)


def main(work: Path, *venvs: Path) -> None:
    lines = (CONFIGS / "ray.env").read_text().splitlines()
    settings = dict(line.split("=") for line in lines if line.startswith("RAY_"))
    hosts = [
        Host(f"host{n}", 10 + n, work, settings | {"PATH": f"{venv}/bin:{os.defpath}"}) for n, venv in enumerate(venvs)
    ]
    first, second = hosts
    with PostgresServer(BRIDGE_ADDRESS) as postgres:
        make_image(work / "image", postgres.new_database(), first)
        for host in hosts:
            host.boot(work / "image")
            host.run("chown", "-R", f"{NOBODY}:{NOBODY}", ".")
            role = (
                ("--head", "--port=6379", "--include-dashboard=false")
                if host is first
                else (f"--address={first.address}:6379",)
            )
            host.start(*RAY, "start", *RAY_OPTIONS, *role, "--num-cpus=4", f"--node-ip-address={host.address}")
            log = work / f"{host.name}.log"
            wait_for(lambda log=log: "Ray runtime started" in log.read_text(), log.read_text)
        first.run(*KITTIWAKE, "up", "--detach", "--config", "broker.yaml")
        status = json.loads(second.run(*KITTIWAKE, "status", "--json", "--config", "broker.yaml"))
        urls = [f"kittiwake://{host.address}:7400" for host in hosts]
        received = json.loads(second.run(*AS_NOBODY, "python", "-P", "-c", EXCHANGE, *urls))
        second.run(*KITTIWAKE, "stop", "--config", "broker.yaml")
    print(json.dumps({"status": status, "received": received, "importers": [importers(host.disk) for host in hosts]}))


if __name__ == "__main__":
    isolate("tests.live.two_hosts", sys.argv[1:])
    main(*map(Path, sys.argv[1:]))
