"""Estimates a cluster's throughput from the CPU time of each broker component, all run in one process."""

from __future__ import annotations

import random
from collections import Counter, deque
from itertools import cycle
from time import thread_time_ns
from typing import Any

from bench.sweep.clients import FRAME, Clients, Load
from bench.sweep.trial import Round, Trial, by_layer, configure, fill, home_of, subscriber_keys
from cluster.config import Config
from cluster.messages import MATCHER, Broadcast, ClientBytes, ClientConnected, Event, Peer, Received, Send
from cluster.testing.assembly import Assembly, ClientOutput
from cluster.wire.codec import decode_message, encode_message

STEP_FRAMES = 4
"""The number of publication frames sent in each step of a measurement.

The next step waits until the cluster is idle, to keep batch sizes equal.
"""


class _MeteredAssembly(Assembly):
    """An in-process cluster that encodes the messages between its components and measures each one's CPU time."""

    def __init__(self, config: Config, client_output: ClientOutput) -> None:
        self.used_ns: Counter[Peer] = Counter()
        super().__init__(config, client_output)

    def feed(self, peer: Peer, event: Event) -> None:
        handler = self.roles.get(peer) or self.coordinator
        began_ns = thread_time_ns()
        if isinstance(event, Received):
            body: Any = event.message
            event = Received(event.peer, decode_message(body))
        out = list(map(_encoded, handler.handle(event)))
        self.used_ns[peer] += thread_time_ns() - began_ns
        self.touched.add(peer)
        self._perform_all(peer, out)

    def run(self) -> None:
        """Deliver all queued messages and let each component flush its output, until the cluster is idle."""
        while self.lanes or self.touched:
            while self.lanes:
                self.deliver(*next(iter(self.lanes)))
            for peer in sorted(self.touched):
                self.drain(peer)


def _encoded(instruction: Any) -> Any:
    if isinstance(instruction, Send | Broadcast):
        body: Any = encode_message(instruction.message)
        return instruction._replace(message=body)
    return instruction


class ProjectedCluster:
    """An in-process cluster of one size, with its clients."""

    def __init__(self, trial: Trial, load: Load, directory: str) -> None:
        self._trial = trial
        self._clients = clients = Clients(load, trial.publishers, trial.subscribers)
        self._output: deque[tuple[int, bytes]] = deque()
        config, self._partitions, self._copies = configure(trial.size, directory)
        self._assembly = _MeteredAssembly(config, lambda _, client, data: self._output.append((client, data or b"")))
        self._assembly.run()
        for client in clients.everyone:
            self._assembly.feed(home_of(client, trial.size), ClientConnected(client, "127.0.0.1"))
            self._send(client, clients.hello(client))
        self._settle()
        for peer, role in self._assembly.roles.items():
            if peer.layer == MATCHER:
                fill(role, load.forms, subscriber_keys(clients, trial.size))
        # Shuffle the publishers, or consecutive ones would always use the same access point at the same time.
        self._turns = cycle(random.Random(1).sample(clients.publishers, len(clients.publishers)))

    def round(self) -> Round:
        """Measure the throughput once, and check the deliveries. Raises SweepError."""
        clients, used_ns = self._clients, self._assembly.used_ns
        used_ns.clear()
        before = clients.notifications
        steps = -(-self._trial.round_publications // (STEP_FRAMES * FRAME))
        for _ in range(steps):
            for _ in range(STEP_FRAMES):
                publisher = next(self._turns)
                self._send(publisher, clients.publish(publisher))
            self._settle()
        clients.check()
        count = steps * STEP_FRAMES * FRAME
        busiest, total = by_layer({peer: used_ns[peer] / 1000 / count for peer in self._assembly.roles})
        notifications = (clients.notifications - before) / count
        return Round(1e6 / max(busiest.values()), busiest, total, notifications, self._partitions, self._copies)

    def close(self) -> None:
        """Do nothing: the cluster ends with this process."""

    def _send(self, client: int, data: bytes) -> None:
        self._assembly.feed(home_of(client, self._trial.size), ClientBytes(client, data, 1))

    def _settle(self) -> None:
        self._assembly.run()
        while self._output:
            for _ in range(len(self._output)):
                client, data = self._output.popleft()
                if reply := self._clients.receive(client, data):
                    self._send(client, reply)
            self._assembly.run()
