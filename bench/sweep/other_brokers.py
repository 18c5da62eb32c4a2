"""Starts the brokers that the MQTT workloads are compared with. They select by topic, and run no condition."""

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from bench.common.artemis import running_artemis
from bench.common.brokers import LOSSLESS_MOSQUITTO, configure_mosquitto
from bench.common.process import processor_s
from bench.common.rabbitmq import running_node
from bench.common.servers import LOOPBACK, find_program, serving, unused_port
from bench.sweep.clients import SweepError
from bench.sweep.devices import Devices
from bench.sweep.logins import mosquitto_settings
from bench.sweep.processes import TIMEOUT_S
from bench.sweep.trial import PERSISTENT, Trial
from cluster.config import TlsFiles

MOSQUITTO, RABBITMQ, ARTEMIS = "mosquitto", "rabbitmq", "artemis"
IDLE_S, IDLE_SHARE = 0.1, 0.05
"""A broker is idle if it uses less than this share of a core for this long."""


class OtherBroker(NamedTuple):
    port: int
    pid: int
    check: Callable[[], None] = lambda: None
    """Raises RuntimeError if the broker does not store the subscribers' messages as it was configured to."""

    def wait_until_idle(self) -> None:
        """Wait for the work that outlasts a round, such as Java's compiler, which would slow the next broker's turn.

        Raises SweepError.
        """
        for _ in range(round(TIMEOUT_S / IDLE_S)):
            before_s = processor_s(self.pid)
            time.sleep(IDLE_S)
            if processor_s(self.pid) - before_s < IDLE_SHARE * IDLE_S:
                return
        raise SweepError(f"it is still busy {TIMEOUT_S:.0f} s after a round")


class AnonymousDevices(Devices):
    def _login(self, client: int) -> bytes:
        return b""


def devices_for(trial: Trial) -> Devices:
    kind = Devices if trial.other_broker == MOSQUITTO else AnonymousDevices
    return kind(trial.publishers, trial.subscribers, is_persistent=trial.workload == PERSISTENT, has_filters=False)


@contextlib.contextmanager
def _one_core() -> Iterator[None]:
    """Pin the processes that start in this context to one core, the same as for Kittiwake's single worker.

    Erlang and Java size their thread pools when they start, so it would be too late to pin them afterwards.
    """
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def start(trial: Trial, directory: str, tls: TlsFiles | None, stack: contextlib.ExitStack) -> OtherBroker:
    """Start the broker that the trial names; `stack` stops it. Raises RuntimeError if it does not start."""
    with _one_core() if trial.factor == 1 else contextlib.nullcontext():
        if trial.other_broker == RABBITMQ:
            node = stack.enter_context(running_node(directory, tls))
            return OtherBroker(node.broker.port, node.broker.root_pid, node.check_queues)
        if trial.other_broker == ARTEMIS:
            assert tls is not None, "Artemis is configured for TLS"
            broker = stack.enter_context(running_artemis(directory, tls))
            return OtherBroker(broker.port, broker.root_pid)
        port = unused_port()
        logins = mosquitto_settings(devices_for(trial).publishers, directory) if trial.workload == PERSISTENT else ""
        command = [
            find_program(MOSQUITTO),
            "-c",
            configure_mosquitto(directory, port, LOSSLESS_MOSQUITTO + logins, tls),
        ]
        variables = os.environ | {"SLOW_TIME_PACED": "1"}
        return OtherBroker(port, stack.enter_context(serving(command, (LOOPBACK, port), env=variables)).pid)
