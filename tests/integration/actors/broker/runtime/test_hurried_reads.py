"""The socket of a subscriber with a small window is read between the steps of a batch."""

import asyncio
import contextlib
import select
import socket
import ssl
from types import SimpleNamespace

import msgspec
import pytest

from actors.broker.runtime.local_lanes import LocalInbox
from actors.broker.runtime.shell import TICK_OVERDUE_NS
from bench.common.certificates import certificates
from cluster.client.address import parse_address
from cluster.messages import ClientBytes, RoundEnded
from cluster.mqtt import packets
from cluster.mqtt.encoding import encode
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation

PING = b"\xc0\0"


@contextlib.asynccontextmanager
async def hurried_client(folder, monkeypatch, *, has_tls=False):
    """Yield a logged-in MQTT client's socket, its shell, and what the state machine gets from now on."""
    files, authority = certificates(str(folder))
    async with edge_broker(folder, client_port={"tls": msgspec.to_builtins(files)} if has_tls else {}) as broker:

        def log_in():
            client = socket.create_connection(parse_address(broker.mqtt_addresses[0]))
            if has_tls:
                client = ssl.create_default_context(cafile=authority).wrap_socket(client, server_hostname="localhost")
            client.sendall(encode(packets.ConnectPacket(version=5, client_id="s", clean_start=True, keep_alive=0), 5))
            client.recv(1000)
            return client

        with await asyncio.to_thread(log_in) as client:
            shell = next(one for one in broker.supervisor.shells.values() if one.clients.sockets)
            number = next(at for at, one in shell.clients.sockets.items() if one.PROTOCOL == "mqtt")
            shell.hurry([number])
            events, machine = [], shell.handler
            recorder = SimpleNamespace(handle=lambda event: events.append(event) or machine.handle(event))
            monkeypatch.setattr(shell, "handler", recorder)
            yield client, shell, number, events


def send_ping(client, shell, number):
    client.sendall(PING)
    assert select.select([shell.clients.sockets[number].accepted], [], [], 10)[0]


def queue_step(shell, step):
    shell._handover.due.append(LocalInbox(shell._handover, None, step, None, None))


@pytest.mark.parametrize("has_tls", [False, True])
@conversation
async def test_it_is_read_and_answered_before_the_next_step(tmp_path, monkeypatch, has_tls):
    async with hurried_client(tmp_path, monkeypatch, has_tls=has_tls) as (client, shell, number, events):
        queue_step(shell, lambda: send_ping(client, shell, number))
        queue_step(shell, lambda: events.append("step"))
        while shell._handover.due:
            shell._handover.begin_turn()
            shell._handover.run()
        kinds = [type(one) for one in events]
        assert kinds.index(ClientBytes) < kinds.index(RoundEnded, kinds.index(ClientBytes)) < kinds.index(str)
        assert client.recv(100) == b"\xd0\0"


@conversation
async def test_a_paused_socket_is_not_read(tmp_path, monkeypatch):
    async with hurried_client(tmp_path, monkeypatch) as (client, shell, number, events):
        shell.clients.pause(number)
        send_ping(client, shell, number)
        queue_step(shell, lambda: None)
        shell._handover.run()
        assert ClientBytes not in map(type, events)


@conversation
async def test_a_late_tick_does_not_let_new_bytes_overtake_those_of_the_callback(tmp_path, monkeypatch):
    async with hurried_client(tmp_path, monkeypatch) as (client, shell, number, events):
        send_ping(client, shell, number)
        queue_step(shell, lambda: events.append("step"))
        shell._ticked_ns -= 2 * TICK_OVERDUE_NS
        shell.clients.tick_if_overdue()
        assert ClientBytes not in map(type, events)
