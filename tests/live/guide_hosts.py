"""Follows "Run on several machines" on test hosts, injects faults, and prints the results as JSON. Needs root.

    python -m tests.live.guide_hosts FOLDER [--redis] FAULT...

The commands come from the guide. Each host runs systemd's service manager, as a user instance because process 1 would
change this machine's kernel settings. Small scripts stand in for `sudo` and `ssh`, and `/etc/hosts` for the DNS.
Clients connect to a name with the addresses of all nodes.
"""

import asyncio
import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import msgspec
import yaml

from actors.broker.clients.admin_client import read_status
from actors.broker.monitoring.machine_loss import loss_risks
from actors.broker.storage.lease import read_lease
from actors.broker.storage.shared_store import open_store
from bench.common.servers import PostgresServer, find_program, s3_server, serving
from bench.machines import clients
from bench.machines.hosts import BRIDGE_ADDRESS, Host, isolate
from cluster.config import load_config
from cluster.errors import KittiwakeError
from tests.support.manual import ROOT

GUIDE = (ROOT / "docs/how-to/run-on-several-machines.md").read_text()
BLOCKS = [block.splitlines() for block in re.findall(r"```sh\n(.*?)```", GUIDE, re.DOTALL)]
NAME = "broker.city.example"
TIMEOUT_S = 400.0
SCRIPTS = {
    "sudo": 'exec "$@"',
    "systemctl": 'exec /bin/systemctl --user "$@"',
    "ssh": 'cd "$HOME/../$1.disk" && shift && exec "$@"',
}
BOOT = """
mount -t tmpfs run /run && mkdir -p /run/systemd/system /run/user && touch /run/systemd/container || exit
mount --bind .units /etc/systemd/system && mount --bind .state /var/lib || exit
mount -t cgroup2 groups /sys/fs/cgroup && exec /lib/systemd/systemd --user --unit=multi-user.target --log-target=console
"""
MANAGER = {
    "XDG_RUNTIME_DIR": "/run/user",
    "XDG_CONFIG_HOME": "/var/lib",  # a user instance has its units' state directories here, or in XDG_STATE_HOME
    "XDG_STATE_HOME": "/var/lib",
    "SYSTEMD_UNIT_PATH": "/etc/systemd/system:/var/lib/systemd/user",
}


def control_groups():
    """Return the folder of this process's control group in the unified hierarchy, or None if there is none."""
    mounts = re.findall(r"^\S+ (\S+) cgroup2 rw", Path("/proc/mounts").read_text(), re.MULTILINE)
    own = re.findall(r"^0::/(.*)", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    return Path(mounts[0], own[0]) if mounts and own else None


def wait_for(condition, what):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what())
        time.sleep(0.5)


class Site:
    def __init__(self, work, stack, has_redis):
        self.work, self.image, self.stack = work, work / "image", stack
        self.postgres = stack.enter_context(PostgresServer(BRIDGE_ADDRESS, synchronous_standby_names="*"))
        stack.enter_context(PostgresServer(BRIDGE_ADDRESS, primary=self.postgres))
        self.s3 = stack.enter_context(s3_server(BRIDGE_ADDRESS))
        path = os.pathsep.join([str(work / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]])
        environment = MANAGER | {"PATH": path, "AWS_EC2_METADATA_DISABLED": "true"}
        self.head = Host("head", 10, work, environment)
        self.nodes = [Host(f"node{number}", 10 + number, work, environment) for number in (1, 2, 3)]
        self.hosts = [self.head, *self.nodes]
        self.groups = control_groups() / f"kittiwake-test-{os.urandom(4).hex()}"
        self.on, self.status = [], {}
        stack.callback(self._clean_up)
        self.redis = stack.enter_context(contextlib.ExitStack()) if has_redis else None
        if has_redis:
            self.start_redis()
        self._make_image()

    def _make_image(self):
        names = f"{self.head.address} head.city.example\n{BRIDGE_ADDRESS} redis.city.example\n"
        files = {
            "image/.hosts": names + "".join(f"{node.address} {NAME}\n" for node in self.nodes),
            "image/.units/multi-user.target": "[Unit]\n",
            "image/.units/basic.target": "[Unit]\n",
            "image/.state/.keep": "",
            **{f"bin/{name}": f"#!/bin/sh\n{script}\n" for name, script in SCRIPTS.items()},
        }
        for name, text in files.items():
            (self.work / name).parent.mkdir(parents=True, exist_ok=True)
            (self.work / name).write_text(text)
            (self.work / name).chmod(0o755 if name.startswith("bin/") else 0o644)
        # There is no journal, and User= would select this machine's home directory.
        (self.image / ".units/service.d").mkdir()
        log = f"[Service]\nStandardOutput=append:{self.work}/%H.%N.log\nStandardError=inherit\n"
        (self.image / ".units/service.d/test.conf").write_text(f"{log}Environment=HOME={self.head.home}\n")
        subprocess.run(["mount", "--bind", self.image / ".hosts", "/etc/hosts"], check=True)

    def _clean_up(self):
        for host in list(self.on):
            self.power_off(host)
        for folder, _, _ in os.walk(self.groups, topdown=False):
            os.rmdir(folder)

    def start_redis(self):
        command = [find_program("redis-server"), "--bind", BRIDGE_ADDRESS, "--save", "", "--requirepass", "PASSWORD"]
        self.redis.enter_context(serving(command, (BRIDGE_ADDRESS, 6379)))

    def power_on(self, host):
        host.power_on() if host.disk.exists() else host.boot(self.image)
        self.on.append(host)
        (group := self.groups / host.name).mkdir(parents=True, exist_ok=True)
        enter = 'echo $$ > "$0/cgroup.procs" && exec unshare --cgroup sh -c "$1"'
        host.start("sh", "-c", enter, str(group), BOOT)
        wait_for(
            lambda: self.succeeds(host, "systemctl", "show", "--property=Version"), lambda: f"no systemd on {host.name}"
        )

    def power_off(self, host):
        host.power_off()
        self.on.remove(host)

    @staticmethod
    def succeeds(host, *command):
        with contextlib.suppress(RuntimeError):
            host.run(*command)
            return True
        return False

    def follow(self, host, lines):
        return "".join(host.run("bash", "-o", "pipefail", "-c", f"cd ~/city && {line}") for line in lines)

    def set_up(self):
        files, user, _, _, node, check = BLOCKS
        first = self.nodes[0]
        for host in self.hosts:
            self.power_on(host)
        (folder := first.disk / "city").mkdir()
        (folder / "store.secret").write_text("unused")
        keys = f"[default]\naws_access_key_id={self.s3.access_key}\naws_secret_access_key={self.s3.secret_key}\n"
        (folder / "s3.ini").write_text(keys)
        for name in ("store.secret", "s3.ini"):
            (folder / name).chmod(0o600)
        self.follow(first, files)
        config = yaml.safe_load((folder / "machines.yaml").read_text())
        config["store"]["url"] = self.postgres.new_database()
        config["output"] |= {"endpoint": self.s3.endpoint, "credentials_file": "s3.ini"}
        config["ray"]["cpus_per_role"] *= os.cpu_count() / 4  # the guide's nodes have four cores
        (folder / "machines.yaml").write_text(yaml.safe_dump(config))
        self.password = self.follow(first, user).strip()
        shutil.copytree(folder, self.work / "city")
        self.config = load_config(self.work / "city/machines.yaml")
        self.config = msgspec.structs.replace(self.config, data_directory=str(self.work / "cache"))
        self.set_up_head()
        for host in self.nodes:
            if host is not first:
                self.copy_to(host)
            self.follow(host, node)
            if host is first:  # which lacks the CPUs to start the cluster alone
                log = self.work / f"{first.name}.kittiwake-up.log"
                wait_for(lambda log=log: log.exists() and "CPUs for all" in log.read_text(), lambda: "no wait for CPUs")
        self.wait_until_safe()
        return self.follow(self.nodes[-1], check)

    def copy_to(self, host):
        self.follow(self.nodes[0], [line.replace("HOST", host.name) for line in BLOCKS[2]])

    def set_up_head(self):
        self.copy_to(self.head)
        if self.redis is not None:
            (self.head.disk / "city/service.env").write_text(re.search(r"```ini\n(.*?)```", GUIDE, re.DOTALL)[1])
        self.follow(self.head, BLOCKS[3])

    def replace_head(self):
        self.power_off(self.head)
        shutil.rmtree(self.head.disk)
        self.power_on(self.head)

    def read_status(self):
        """Update `status`, and return whether the cluster serves."""
        try:
            self.status = asyncio.run(read_status(self.config))
        except KittiwakeError as error:
            self.status = {"state": str(error)}
        return self.status["state"] == "serving"

    def wait_until_safe(self):
        def risks():
            return loss_risks(self.config, self.status) if self.read_status() else self.status["state"]

        wait_for(lambda: not risks(), risks)

    def run_id(self):
        """Return what tells one start of the cluster from the next."""
        with contextlib.suppress(KittiwakeError), open_store(self.config) as store:
            return read_lease(store.postgres).run
        return ""

    def wait_for_restart(self, former):
        wait_for(lambda: self.run_id() not in ("", former), lambda: "the cluster has not started again")


def reboot_head(site):
    """The head loses power, and returns with its tables."""
    site.power_off(site.head)
    site.power_on(site.head)
    wait_for(lambda: site.succeeds(site.head, "systemctl", "is-active", "kittiwake-head"), lambda: "no head")
    # Only a head that the nodes have accepted can start a process.
    site.follow(site.nodes[0], ["kittiwake scale matchers=2 --config machines.yaml"])


def stop(site):
    """`kittiwake stop` ends every `kittiwake-up` for good, and starting one of them starts the cluster."""
    former = site.run_id()
    site.follow(site.nodes[1], ["kittiwake stop --config machines.yaml"])
    state = ("systemctl", "show", "--value", "--property=ActiveState", "kittiwake-up")
    wait_for(lambda: all(host.run(*state) == "inactive\n" for host in site.nodes), lambda: "a unit still runs")
    assert not site.read_status()
    for host in site.nodes:
        host.run("systemctl", "start", "kittiwake-up")
    site.wait_for_restart(former)


def cold_start(site):
    """All machines lose power. The nodes boot first and fail to join, then the head, and PostgreSQL last."""
    former = site.run_id()
    for host in site.hosts:
        host.cut_off()
    for host in site.hosts:
        site.power_off(host)
    site.postgres.crash()
    for host in site.nodes:
        site.power_on(host)
    time.sleep(20)
    site.power_on(site.head)
    for host in site.nodes:
        wait_for(lambda host=host: site.succeeds(host, "systemctl", "is-active", "kittiwake-node"), lambda: "no node")
    time.sleep(10)
    site.postgres.start()
    site.wait_for_restart(former)


def new_head(site):
    """A new machine takes the head's name and address."""
    former = site.run_id()
    site.replace_head()
    site.set_up_head()
    site.wait_for_restart(former)


def second_ray(site):
    """The head is lost with its disk, and the cluster moves to a second Ray with the steps of "Upgrade"."""
    steps = (ROOT / "docs/how-to/upgrade.md").read_text().partition("## A detached cluster")[2]
    function, _, head, _, node = re.search(r"```sh\n(.*?)\n *```", steps, re.DOTALL)[1].splitlines()
    prefix = f"NEW={sys.prefix} && {function}; "
    site.replace_head()
    for host in site.nodes:
        site.follow(host, ["sed -i s/:6379/:6380/ machines.yaml"])
    site.copy_to(site.head)
    for host in site.hosts:
        site.follow(host, [prefix + (head if host is site.head else node)])
    site.follow(site.nodes[0], [prefix + re.search(r"`(\$NEW/bin/kittiwake up --replace.*?)`", steps)[1]])
    for host in site.nodes:
        site.follow(host, ["systemctl disable --now kittiwake-node", prefix + re.search(r"`(unit up;.*?)`", steps)[1]])


def damaged_tables(site):
    """The head returns with random bytes in the files of its store."""
    former, state = site.run_id(), site.head.disk / ".state/kittiwake-head"
    site.power_off(site.head)
    for path in (state / "tables").rglob("*"):
        if path.is_file() and path.name != "session_name":
            path.write_bytes(os.urandom(path.stat().st_size))
    site.power_on(site.head)
    site.wait_for_restart(former)
    assert (state / "tables.damaged").is_dir()


def emptied_redis(site):
    """Redis restarts without its data."""
    former = site.run_id()
    site.redis.close()
    site.start_redis()
    site.wait_for_restart(former)


def lost_node(site):
    """The node whose address the clients try first loses power, and stays off."""
    address = socket.getaddrinfo(NAME, 0)[0][4][0]
    site.power_off(next(node for node in site.nodes if node.address == address))


FAULTS = {
    one.__name__: one
    for one in (reboot_head, stop, cold_start, new_head, second_ray, damaged_tables, emptied_redis, lost_node)
}


def inject(site, fleet, fault):
    ledger, former, begun_s = fleet.ledger, site.run_id(), time.monotonic()
    FAULTS[fault](site)
    mark = ledger.mark()
    wait_for(lambda: fleet.check() or ledger.has_passed(mark), lambda: f"no service after {fault}")
    if len(site.on) == len(site.hosts):
        site.wait_until_safe()
    mqtt = {*clients.MQTT_PUBLISHERS, *clients.MQTT_SUBSCRIBERS}
    pairs = {"sdk_pause_s": [one for one in ledger.streams if mqtt.isdisjoint(one)], "mqtt_pause_s": ledger.streams}
    pauses = {key: round(ledger.pause_s(begun_s, time.monotonic(), some), 1) for key, some in pairs.items()}
    row = {"fault": fault, "has_restarted": site.run_id() != former, **pauses}
    print(row, file=sys.stderr)
    return row


def main(work, faults):
    with contextlib.ExitStack() as stack:
        site = Site(work, stack, has_redis="--redis" in faults)
        status = site.set_up()
        print(status, file=sys.stderr)
        stack.enter_context(mock.patch.multiple(clients, PUBLIC_ADDRESS=NAME, USER="maria", enter_client_network=str))
        fleet = clients.Clients()
        fleet.start(site.password, work / "city/ca.pem", TIMEOUT_S)
        first = fleet.ledger.mark()
        wait_for(lambda: fleet.ledger.has_passed(first), lambda: "no service")
        rows = [inject(site, fleet, fault) for fault in faults if fault != "--redis"]
        missing, last = fleet.finish(TIMEOUT_S), fleet.ledger.mark()
        wait_for(lambda: fleet.ledger.has_passed({name: count - 2 for name, count in last.items()}), lambda: "no end")
        counts = fleet.ledger.count(dict.fromkeys(last, 0), last)
        print(site.follow(next(host for host in site.nodes if host in site.on), BLOCKS[-1]), file=sys.stderr)
        results = {"status": status, "faults": rows, "acknowledged": sum(last.values()), "missing": missing, **counts}
        print(json.dumps(results), flush=True)


if __name__ == "__main__":
    isolate("tests.live.guide_hosts", sys.argv[1:])
    main(Path(sys.argv[1]).resolve(), sys.argv[2:])
