"""Moves random sessions between connection points, and aims faults at each step of a move.

A step is the first message, write or passed socket of its kind from a connection point since the move began. So the
faults also reach the steps that the protocol gains later.
"""

import asyncio
from itertools import permutations

from cluster import messages as m
from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.endpoints.mqtt_clients import MqttEndpoint
from cluster.connection_point.mqtt.will import State
from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER, Peer
from cluster.wire.frames import Bye
from tests.sim.client import require

STEPS = 28
"""About as many as the longest moves have."""


def detail_of(message):
    """Return what distinguishes the steps of a handover that have one type of message."""
    if type(message) in (m.PrepareMove, m.TransferSession):
        return type(message.offer if type(message) is m.PrepareMove else message.cut).__name__
    return message.word if type(message) is m.AboutHandover else ""


class Moves:
    def __init__(self, run):
        self.run, self.rng, self.network = run, run.rng, run.network
        self._pair, self._steps, self._target, self._began = (), set(), 0, -1
        flush, translate = MqttEndpoint.flush, MqttEndpoint._translate
        run.patch(MqttEndpoint, "flush", lambda endpoint: (self._check_end(endpoint), flush(endpoint)))
        run.patch(MqttEndpoint, "_translate", lambda *given: (self._check_end(*given), translate(*given)))
        if run.features & {"moves", "placement"}:
            send = PeerChannel.send
            run.patch(PeerChannel, "send", lambda *given: (self._relayed(*given), send(*given)))
            self.network.on_instruction.append(self._instructed)

    @property
    def is_fresh(self):
        """Whether a move has just begun, so that traffic is worth its cost."""
        return self.run.now < self._began + 0.6

    async def play(self):
        run, rng = self.run, self.rng
        for _ in range(rng.choice((2, 4, 6))):
            if run.sometimes("repeats", 0.6):
                await self._repeat_later()
            parts, serving = self.network.parts(), sorted(self.network.assembly.serving)
            if len(serving) < 2:
                run.faults.resize(
                    **{"workers" if "workers" in run.features else "connection_points": rng.choice((2, 3))}
                )
            elif run.sometimes("move", 0.3):
                self.aim(*rng.sample(serving, 2))
                run.faults.resize(replace=[[CONNECTION_POINT, self._pair[0].slot]])
            else:
                for donor, taker in rng.sample([*permutations(serving, 2)], rng.choice((1, 1, 2))):
                    self._move(parts[donor], donor, taker)
            await asyncio.sleep(rng.choice((0.02, 0.3, 0.8, 1.5)))

    async def _repeat_later(self):
        """Keep delivered publications unacknowledged until after the next move, and then have them retransmitted."""
        self.network.stall(self.rng.choice(sorted(self.network.assembly.session_disks)), 1.2)
        self.network.loop.call_later(1.1, self.run.faults.crash, Peer(m.MATCHER, 0))
        await asyncio.sleep(0.6)

    def _move(self, parts, donor, taker):
        moves, share = parts.client_moves, self.rng.choice((0.4, 1))
        if moves.is_busy or taker.slot not in parts.membership.view.connection_points:
            return
        able = [one for one in parts.table.sessions.values() if moves.disruption(one, taker.slot) is not None]
        if chosen := [one for one in able if self.rng.random() < share]:
            self.run.note(f"{[one.client_id for one in chosen]} move from {donor} to {taker}")
            self.aim(donor, taker)
            moves.move(chosen, taker.slot, "" if "shared-port" in self.run.features else f"in-process:{taker.slot}")
            self.network.feed(donor, m.RoundEnded())

    def _check_end(self, endpoint, frame=None):
        """Fail if a listening MQTT 5 device is cut off as silent or slow, which it cannot tell from a move."""
        link = endpoint.mqtt.link
        reasons = [text for _, text in link.to_log if text.startswith("silent for")]
        reasons += [frame.reason] if type(frame) is Bye and frame.code == "slow" else []
        if reasons and link.version == 5 and (socket := self.network.sockets.get(endpoint.connection.number)):
            # A login that the device gives up takes nothing over, so only the keep-alive ends the earlier connection.
            has_timed_out = socket.is_abandoned and socket.silent_s >= 1.5 * endpoint.mqtt.login.connect.keep_alive > 0
            is_right = socket.is_closing() or socket.latency_s is None or has_timed_out
            require(is_right, f"liveness: {link.client_id} is cut off: {reasons}")

    def aim(self, *pair):
        self._pair, self._steps, self._target, self._began = pair, set(), self.rng.randint(1, STEPS), self.run.now

    def _relayed(self, channel, _, message):
        self._step(Peer(CONNECTION_POINT, channel._membership.slot), message)

    def _instructed(self, peer, one):
        if type(one) is m.Store:
            for write in one.writes:
                self._step(peer, write)
        elif type(one) is m.Send and one.peer == COORDINATOR_PEER:
            self._step(peer, one.message)
        elif type(one) in (m.PauseClient, m.PassClient, m.CloseClient):
            self._step(peer, one)

    def _step(self, peer, what):
        step = f"{peer}: {type(what).__name__} {detail_of(what)}"
        if peer in self._pair and step not in self._steps and self.run.has_faults:
            self._steps.add(step)
            self.run.note(f"step {len(self._steps)} of the move, {step}")
            if len(self._steps) == self._target:
                self.network.interruptions.append(self._strike)

    def _strike(self):
        run, rng, faults = self.run, self.rng, self.run.faults
        kind = rng.choice(("crash", "crash", "disk", "coordinator", "other")) if "aim-moves" in run.features else ""
        victims = rng.choice((self._pair[:1], self._pair[1:], self._pair[:1], self._pair[1:], self._pair))
        if kind == "crash":
            faults.crash(*victims)
        elif kind == "disk":
            run.note(f"the disk of {victims[0]} stalls")
            self.network.stall(victims[0], 0.401)
            if rng.random() < 0.7:
                self.network.loop.call_later(0.4, faults.crash, *victims)
        elif kind == "coordinator":
            run.note("the coordinator restarts")
            faults.restart_coordinator()
        elif kind == "other":
            faults.crash(rng.choice(sorted(self.network.assembly.roles.keys() - self._pair) or [None]))
        elif among := [faults.kinds[name] for name in ("fleet", "wills", "scale") if name in faults.kinds]:
            rng.choice(among)()

    @staticmethod
    def holds_wills(parts):
        wills = (one for own in parts.wills.by_client_id.values() for one in own)
        return any(one.state in (State.LEAVING, State.HELD, State.DUE, State.PUBLISHING) for one in wills)

    def unrest(self):
        """Return what is left of moves, or None."""
        for peer, parts in self.network.parts().items():
            machine = self.network.assembly.roles[peer].machine
            kinds = {
                "forwarded devices": any(one.client.connection.is_mqtt for one in machine._forwarded.homes.values()),
                "held wills": self.holds_wills(parts),
                "departures": parts.client_moves.is_busy or parts.handovers.pending or parts.view_barrier.waiting,
                "sent messages": parts.handovers.sent_messages.by_receiver,
                "received messages": parts.session_receiver.messages.by_donor,
                "arrivals": machine._mqtt.arrivals or machine._arrivals.stand_ins,
                "suspended devices": any(one._protocol._suspension for one in machine._mqtt.clients.values()),
                "closed sockets": (parts.connections.sockets | machine._mqtt.clients).keys() - self.network.sockets,
            }
            if left := [kind for kind, found in kinds.items() if found]:
                return f"{peer} still has {left}"
        return None
