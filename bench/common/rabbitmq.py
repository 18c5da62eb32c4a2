"""Starts RabbitMQ as an MQTT broker with quorum queues, which sync a message to disk before its PUBACK."""

import contextlib
import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import NamedTuple

from bench.common.brokers import START_S, RunningBroker
from bench.common.servers import LOOPBACK, find_program, serving, unused_port
from cluster.config import TlsFiles

INSTALL = ".ci/conda rabbitmq rabbitmq-server:rabbitmq-server"
SETTINGS = """\
listeners.tcp = none
distribution.listener.interface = {host}
mqtt.durable_queue_type = quorum
mqtt.prefetch = 1000
"""
_TCP_LISTENER = "mqtt.listeners.tcp.1 = {host}:{port}\n"
_TLS_LISTENER = """\
mqtt.listeners.tcp = none
mqtt.listeners.ssl.1 = {host}:{port}
mqtt.tcp_listen_options.backlog = 4096
mqtt.tcp_listen_options.nodelay = true
ssl_handshake_timeout = 60000
ssl_options.certfile = {tls.certificate}
ssl_options.keyfile = {tls.key}
ssl_options.verify = verify_none
ssl_options.fail_if_no_peer_cert = false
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


class Node(NamedTuple):
    broker: RunningBroker
    variables: dict[str, str]
    """The environment in which RabbitMQ's tools reach the node."""

    def check_queues(self) -> None:
        """Raise RuntimeError if the node has no queue, or one that is not a quorum queue."""
        command = [find_program("rabbitmqctl"), "list_queues", "--silent", "type"]
        listed = subprocess.run(command, env=self.variables, capture_output=True, text=True, timeout=START_S)
        if set(listed.stdout.split()) != {"quorum"}:
            raise RuntimeError(f"RabbitMQ must have only quorum queues, but lists {listed.stdout + listed.stderr!r}")


@contextlib.contextmanager
def running_node(directory: str, tls: TlsFiles | None = None) -> Iterator[Node]:
    """Run one node with its data in a directory. Raises RuntimeError if it does not start."""
    port, epmd_port = unused_port(), unused_port()
    settings = SETTINGS + (_TLS_LISTENER if tls else _TCP_LISTENER)
    Path(directory, "rabbitmq.conf").write_text(settings.format(host=LOOPBACK, port=port, tls=tls))
    Path(directory, "enabled_plugins").write_text("[rabbitmq_mqtt].\n")
    variables = _environment(directory, epmd_port)
    with (
        # Erlang would start its port mapper as a daemon, which outlives the node.
        serving([find_program("epmd"), "-address", LOOPBACK], (LOOPBACK, epmd_port), env=variables) as epmd,
        serving([find_program("rabbitmq-server"), "-noinput", "+Bd"], (LOOPBACK, port), env=variables) as node,
    ):
        yield Node(RunningBroker(port, [node.pid], node.pid, helper_pids=(epmd.pid,)), variables)


@contextlib.asynccontextmanager
async def rabbitmq_broker(directory: str) -> AsyncIterator[RunningBroker]:
    """Run one node for plain TCP, and check its queues at the end. Raises RuntimeError."""
    with running_node(directory) as node:
        yield node.broker
        node.check_queues()
