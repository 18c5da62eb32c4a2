"""Runs the benchmark for one cluster size in a subprocess.

The subprocess imports `bench` from this checkout, and the broker from the checkout being measured. It reads its trial
and then one line for each round, which is empty or a key of COUNTERS. It answers each line with a line of JSON.
"""

from __future__ import annotations

import contextlib
import cProfile
import ctypes
import gc
import getpass
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections import Counter
from functools import partial
from importlib import import_module
from pathlib import Path

import msgspec

from actors.storage import checked_database
from actors.storage.output_lock import join_output
from actors.supervision.processes import prepare_process
from bench.common.process import rss_mb
from bench.common.servers import find_program, serving, unused_port
from bench.sweep import counting
from bench.sweep.clients import Clients, Load, SweepError
from bench.sweep.devices import USERS, Devices
from bench.sweep.generator import Generator
from bench.sweep.processes import HOST, TIMEOUT_S, WORKER, Processes
from bench.sweep.store import Store, running_store
from bench.sweep.trial import PERSISTENT, Round, Trial, configure, fill, subscriber_keys
from bench.throttle import processor_s
from cluster.index import warm
from cluster.messages import MATCHER, Peer
from cluster.users.document import encode, users_from

ROOT = Path(__file__).resolve().parents[2]
_START = (
    "import sys; sys.path[0] = sys.argv[1]; import bench; sys.path[0] = sys.argv[2]; "
    "from bench.sweep.runner import serve; serve(sys.argv[3])"
)
_MOSQUITTO = """\
listener {port} 127.0.0.1
user {user}
allow_anonymous true
set_tcp_nodelay true
max_inflight_messages 100
max_queued_messages 0
"""
COUNTERS = {"batches": counting.count_batches, "calls": counting.count_calls}
"""What a round can count. The counters cost time, so these rounds follow the measured ones."""
_profile = cProfile.Profile()


def slow_environment(folder: Path) -> dict[str, str]:
    """Return the environment variables for a new slowed clock, whose files are in `folder`. Raises SweepError."""
    source, library = Path(__file__).with_name("slow_time.c"), folder / "slow_time.so"
    try:
        if not library.exists():
            subprocess.run(["cc", "-O2", "-shared", "-fPIC", source, "-o", library, "-ldl", "-lpthread"], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise SweepError(f"slowed time needs Linux with glibc, and a C compiler: {error}") from None
    return {"LD_PRELOAD": str(library), "SLOW_TIME_FILE": f"{tempfile.mkdtemp(dir=folder)}/clock"}


class Runner:
    """The parent's handle on a runner process. `load` is the path of a file with the encoded Load."""

    def __init__(self, trial: Trial, checkout: Path, load: Path) -> None:
        self._name = "Mosquitto" if trial.is_mosquitto else f"{trial.size.name} of {checkout}"
        command = [sys.executable, "-c", _START, str(ROOT), str(checkout), str(load)]
        variables = os.environ | (slow_environment(load.parent) if trial.factor > 1 else {})
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables)
        self._is_ready = False
        self._request(msgspec.json.encode(trial))

    def wait(self) -> None:
        """Return when the cluster is ready. Raises SweepError."""
        if not self._is_ready:
            self._reply()
            self._is_ready = True

    def round(self, counter: str = "") -> Round:
        self._request(counter.encode())
        result = self._reply()
        assert result is not None, "a round has a result"
        return result

    def close(self) -> None:
        self._process.communicate()

    def _request(self, line: bytes) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # `_reply` reports a dead runner
            self._process.stdin.write(line + b"\n")
            self._process.stdin.flush()

    def _reply(self) -> Round | None:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        reply: Round | str | None = msgspec.json.decode(line, type=Round | str | None) if line else "the runner failed"
        if isinstance(reply, str):
            raise SweepError(f"{self._name}: {reply}")
        return reply


def _pace(_roles: object) -> None:
    ctypes.CDLL(None).pace()
    # File times are not slowed. A commit that is not recorded at once would look like another program's write, and the
    # worker would stop to examine its whole database.
    checked_database.RECORD_NS = 0


def _start_profile(_roles: object) -> None:
    _profile.enable()


def _save_profile(path: str, _roles: object) -> None:
    _profile.dump_stats(path)


def _start_mosquitto(trial: Trial, directory: str, stack: contextlib.ExitStack) -> Generator:
    port, settings = unused_port(), Path(directory, "mosquitto.conf")
    settings.write_text(_MOSQUITTO.format(port=port, user=getpass.getuser()))
    command, variables = [find_program("mosquitto"), "-c", settings], os.environ | {"SLOW_TIME_PACED": "1"}
    process = stack.enter_context(serving(command, (HOST, port), env=variables))
    devices = Devices(
        trial.publishers, trial.subscribers, is_persistent=trial.workload == PERSISTENT, has_filters=False
    )
    return Generator(trial, devices, [f"{HOST}:{port}"], {Peer(WORKER, 0): process.pid})


def _start_cluster(trial: Trial, directory: str, store: Store | None) -> Processes:
    warm()
    for module in ("cluster.connection_point.machine", "cluster.matcher.machine", "actors.storage.output_writer"):
        import_module(module)  # once, instead of in every child
    prepare_process()
    users = encode(users_from(msgspec.json.encode(USERS), "users", ROOT)) if trial.workload == PERSISTENT else b""
    config = configure(trial, directory, store.url if store else None)
    if store:  # as the launcher does, or the exit points would race to register the output
        join_output(config).close()
    cluster = Processes(config, has_workers=trial.size.has_workers, users=users)
    if trial.factor > 1:
        cluster.call(_pace, cluster.pids)
    elif len(cores := os.sched_getaffinity(0)) >= len(cluster.pids):
        for core, pid in zip(sorted(cores), cluster.pids.values(), strict=False):
            for thread in Path(f"/proc/{pid}/task").iterdir():  # a disk thread must not get a core of its own
                os.sched_setaffinity(int(thread.name), {core})
    return cluster


def _login_work(cluster: Processes, store: Store | None) -> Counter[str]:
    work = store.totals() if store else Counter()
    for name, pids in (("coordinator", [cluster.coordinator_pid]), ("slices", list(cluster.pids.values()))):
        work[f"{name}_us"] = round(1e6 * sum(map(processor_s, pids)))
        work[f"{name}_bytes"] = round(1e6 * sum(map(rss_mb, pids)))
    return work


def _connect_clients(
    trial: Trial, cluster: Processes, store: Store | None, load_path: str, stack: contextlib.ExitStack
) -> Generator:
    addresses = [row["mqtt_address" if trial.is_mqtt else "client_address"] for row in cluster.connection_points()]
    if not trial.is_mqtt:
        load = msgspec.msgpack.decode(Path(load_path).read_bytes(), type=Load)
        clients = Clients(load, trial.publishers, trial.subscribers)
        generator = Generator(trial, clients, addresses, cluster.pids)
        matchers = [host for host in cluster.pids if host.layer in (MATCHER, WORKER)]
        cluster.call(partial(fill, load.forms, subscriber_keys(clients, trial.size)), matchers)
        return generator
    devices = Devices(trial.publishers * len(addresses), trial.subscribers, is_persistent=trial.workload == PERSISTENT)
    pids = cluster.pids
    if trial.consumer:
        from bench.sweep.consumers import ConsumedDevices, SharedDevices  # a baseline lacks what it imports

        if trial.consumer == "shared":
            devices = SharedDevices(len(devices.publishers), trial.subscribers, is_persistent=True)
        else:
            devices = ConsumedDevices(trial, cluster, stack)
            pids = pids | devices.pids
    if trial.follows_keys:
        cluster.hold_rebalancing(is_held=True)  # the uneven load of the setup would move devices back and forth
        if trial.starts_at_keys:
            addresses = [addresses[slot] for slot in devices.slots_at_keys(len(addresses))]
    before, count = _login_work(cluster, store), len(devices.everyone)
    generator = Generator(trial, devices, addresses, pids)
    work = _login_work(cluster, store) - before
    generator.logins = {"clients": count} | {name: total / count for name, total in work.items()}
    generator.prime()  # a device's first reading costs more, and gives the condition a key
    deadline = time.monotonic() + TIMEOUT_S
    while devices.has_alarms and not cluster.has_spread_keys():
        if time.monotonic() > deadline:
            raise SweepError("the condition was not divided evenly")
        time.sleep(0.5)
    if trial.follows_keys:
        cluster.hold_rebalancing(is_held=False)
        if trial.awaits_moves:
            generator.settle(cluster.clients_moved)
    return generator


def _cluster_round(trial: Trial, cluster: Processes, store: Store | None, generator: Generator, counter: str) -> Round:
    def totals() -> Counter[str]:
        return sum(cluster.call(counting.totals, cluster.pids), store.totals() if store else Counter())

    published, before = generator.published, totals()
    profiled = [host for host in cluster.pids if trial.profile and not host.slot and not counter]
    cluster.call(_start_profile, profiled)
    if counter:
        cluster.call(COUNTERS[counter], cluster.pids)
    result = generator.round()
    for host in profiled:
        cluster.call(partial(_save_profile, f"{trial.profile}.{trial.size.name}.{host.layer}"), [host])
    result.counts = {name: count / (generator.published - published) for name, count in (totals() - before).items()}
    return result


def serve(load_path: str) -> None:
    """Run the runner's main loop until standard input is closed."""

    def reply(value: Round | str | None) -> None:
        print(msgspec.json.encode(value).decode(), flush=True)

    trial = msgspec.json.decode(sys.stdin.readline(), type=Trial)
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    try:
        with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
            if trial.is_mosquitto:
                generator = _start_mosquitto(trial, directory, stack)
            else:
                store = stack.enter_context(running_store()) if trial.has_store else None
                cluster = stack.enter_context(contextlib.closing(_start_cluster(trial, directory, store)))
                generator = _connect_clients(trial, cluster, store, load_path, stack)
                stack.callback(generator.resume)  # a suspended server would not exit
            gc.disable()
            generator.prime()
            generator.suspend()
            reply(None)
            while line := sys.stdin.readline():
                generator.resume()
                if trial.is_mosquitto:
                    result = generator.round()
                else:
                    result = _cluster_round(trial, cluster, store, generator, line.strip())
                generator.suspend()
                reply(result)
    except (SweepError, OSError) as error:
        reply(str(error))
