"""Starts RabbitMQ as an MQTT broker with quorum queues, which sync a message to disk before its PUBACK."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

from bench.common.brokers import START_S, RunningBroker
from bench.common.servers import LOOPBACK, find_program, serving, unused_port

INSTALL = ".ci/conda rabbitmq rabbitmq-server:rabbitmq-server"
SETTINGS = """\
listeners.tcp = none
distribution.listener.interface = {host}
mqtt.listeners.tcp.1 = {host}:{port}
mqtt.durable_queue_type = quorum
mqtt.prefetch = 1000
"""


def is_installed() -> bool:
    try:
        find_program("rabbitmq-server")
    except FileNotFoundError:
        return False
    return True


def _environment(directory: str, epmd_port: int) -> dict[str, str]:
    """Return variables that confine the node and its tools to the directory and to loopback."""
    return {
        "PATH": os.pathsep.join([str(Path(find_program("rabbitmq-server")).parent), *os.get_exec_path()]),
        "HOME": directory,  # for the Erlang cookie
        "LANG": "C.UTF-8",
        "ERL_EPMD_PORT": str(epmd_port),
        "ERL_AFLAGS": "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
        "ERL_CRASH_DUMP_SECONDS": "0",
        "RABBITMQ_NODENAME": "rabbit@localhost",
        "RABBITMQ_DIST_PORT": str(unused_port()),
        "RABBITMQ_CONF_ENV_FILE": os.devnull,
        "RABBITMQ_CONFIG_FILE": f"{directory}/rabbitmq.conf",
        "RABBITMQ_ENABLED_PLUGINS_FILE": f"{directory}/enabled_plugins",
        "RABBITMQ_MNESIA_BASE": f"{directory}/data",
        "RABBITMQ_LOG_BASE": directory,
        "RABBITMQ_LOGS": "-",
        # The start script then replaces itself with the node. Otherwise, killing the script would leave the node.
        "RABBITMQ_ALLOW_INPUT": "true",
    }


@contextlib.asynccontextmanager
async def rabbitmq_broker(directory: str) -> AsyncIterator[RunningBroker]:
    """Run one node with its data in an empty directory.

    Raises:
        RuntimeError: The node did not start, or at the end it has no queue, or one that is not a quorum queue.
    """
    port, epmd_port = unused_port(), unused_port()
    Path(directory, "rabbitmq.conf").write_text(SETTINGS.format(host=LOOPBACK, port=port))
    Path(directory, "enabled_plugins").write_text("[rabbitmq_mqtt].\n")
    variables = _environment(directory, epmd_port)
    with (
        # Erlang would start its port mapper as a daemon, which outlives the node.
        serving([find_program("epmd"), "-address", LOOPBACK], (LOOPBACK, epmd_port), env=variables) as epmd,
        serving([find_program("rabbitmq-server"), "-noinput", "+Bd"], (LOOPBACK, port), env=variables) as node,
    ):
        yield RunningBroker(port, [node.pid], node.pid, helper_pids=(epmd.pid,))
        command = [find_program("rabbitmqctl"), "list_queues", "--silent", "type"]
        listed = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=START_S)
        if set(listed.stdout.split()) != {"quorum"}:
            raise RuntimeError(f"RabbitMQ must have only quorum queues, but lists {listed.stdout + listed.stderr!r}")
