"""The cluster's state machines behind simulated sockets, on an event loop whose clock jumps to the next timer."""

import asyncio
import random
from collections import defaultdict, deque

import msgspec

from cluster import messages as m
from cluster.client import Client
from cluster.messages import CONNECTION_POINT, COORDINATOR_PEER, DISK_FULL, EXIT_POINT, Peer
from tests.sim.references import CheckedAssembly
from tests.support.cluster.clocks import origins
from tests.support.cluster.crashes import crash_peer
from tests.support.conversation import SimulatedLoop
from tests.support.users.tokens import NOW_S

TICK_S = 0.2
ROUND_S = 0.01
READ_BYTES = 4096
SKEWS_S = (0, 0, 0.02, 3, -3, 3 * 3600, -3 * 3600)


class DatedLoop(SimulatedLoop):
    """A simulated loop whose date is the one on which the tests' tokens are valid."""

    def time_of_day(self):
        return NOW_S + self.time()


class Socket(asyncio.Transport):
    """A client's connection. Bytes arrive in order, late and in pieces; None in a queue is the close of that side.

    was_lost: it broke, or the broker closed it, before the client's own close was read.
    was_expelled: the broker closed it while it took it for open, even if the client had left by then.
    was_moved: the broker closed it to make the client reconnect elsewhere.
    latency_s: the delay towards the client. If it is None, the client gets nothing more, not even the close.
    is_unread: the broker has read nothing from it yet.
    is_abandoned: the client has left it open, but no longer pings on it, because it connects again.
    """

    name, latency_s, arrival, was_expelled, was_moved, is_unread = "", 0, 0, False, False, True
    is_abandoned = False

    def __init__(self, network, peer, number, protocol):
        super().__init__()
        self._network, self.peer, self.number, self._protocol = network, peer, number, protocol
        self._up, self._down = deque(), deque()
        self._is_closing = self._is_due = self.is_paused = self.was_lost = self.must_catch_up = False
        self._written = 0

    def write(self, data):
        if not self._is_closing:
            self._up.append(bytes(data))
            self._written = self._network.loop.time()
            self.wake()

    def arrive(self, data):
        self._down.append(data)
        self.wake()

    def close(self):
        if not self._is_closing:
            self._up.append(None)
            self._end()
            self.wake()

    abort = close

    def is_closing(self):
        return self._is_closing

    @property
    def silent_s(self):
        """The time since the client last wrote."""
        return self._network.loop.time() - self._written

    def get_write_buffer_size(self):
        return 0

    def set_write_buffer_limits(self, high=None, low=None):
        pass

    def silence(self):
        """Deliver nothing more to the client, and record which connection points are alive."""
        self.latency_s = None
        self._network.silenced.append((self, list(self._network.parts().values())))

    def cut(self):
        """Break the connection, discarding the bytes in flight."""
        self.was_lost = True
        self._end()
        self._release()

    def _end(self):
        if not self._is_closing:
            self._is_closing = True
            self._network.loop.call_soon(self._protocol.connection_lost, None)

    def _release(self):
        self._up.clear()
        self._down.clear()
        if self._network.sockets.pop(self.number, None) is not None:
            self._network.feed(self.peer, m.ClientClosed(self.number))

    def wake(self):
        if not self._is_due:
            self._is_due = True
            self._network.loop.call_later(self._network.rng.choice((0.001, 0.002, 0.03)), self._carry)

    def _carry(self):
        self._is_due = False
        network = self._network
        while self._down:
            data = self._down.popleft()
            if data is None:
                self.was_lost |= not self._is_closing
                self._end()
                self._release()
            elif not self._is_closing:
                self._protocol.data_received(data)
        if self.must_catch_up and not self._up:
            self.must_catch_up = False
            network.feed(self.peer, m.ClientCaughtUp(self.number))
        if not self.is_readable:
            return
        if self._up[0] is None:
            self._release()
        elif network.gathers and not self.is_unread:
            network.gather(self)
        else:
            network.feed(self.peer, self.read())
            self.wake_for_rest()

    @property
    def is_readable(self):
        return bool(self._up) and not self.is_paused and self.peer not in self._network.suspended

    def read(self):
        network, data = self._network, b""
        while self._up and self._up[0] is not None:
            data += self._up.popleft()
        size = min(READ_BYTES, network.rng.randint(1, len(data)) if network.rng.random() < 0.2 else len(data))
        if data[size:]:
            self._up.appendleft(data[size:])
        if self.is_unread:
            self.is_unread, waited_us = False, int(1e6 * (network.loop.time() - self._written))
            has_left = list(self._up) == [None]  # the rest of a split read is still on its way, and so is the close
            network.feed(self.peer, m.ClientWaited(self.number, network.time_us(self.peer), waited_us, has_left))
        return m.ClientBytes(self.number, data[:size], network.time_us(self.peer))

    def wake_for_rest(self):
        if self._up or self.must_catch_up:
            self.wake()


class Network:
    """Delivers the messages between the state machines in a seeded order, and lets clients connect."""

    def __init__(self, config, rng, kind=CheckedAssembly):
        self.rng, self.loop = rng, asyncio.get_running_loop()
        self.sockets, self._count, self._is_due = {}, 0, False
        self.silenced = []
        self.crashes_lose_all = False
        """Otherwise a random part of a crashed process's last messages and writes survives."""
        self.stalled = defaultdict(float)
        """Until when a lane (sender, receiver) or the disk of a slice stands still."""
        self.full, self._waiting = defaultdict(float), {}
        """Until when a slice's disk is full, and the incarnation that has been notified of it."""
        self.lossy = defaultdict(float)
        """Until when relayed messages are lost and must be retransmitted, by the slots of sender and receiver."""
        self.suspended = {}
        """The events that wait for each suspended slice, such as the connections in the kernel's queue."""
        self.on_store = []
        """Callbacks with a slice and the writes that it has just requested."""
        self.on_instruction, self.interruptions = [], []
        """Callbacks with a slice and each of its instructions, and those to call once before the next delivery."""
        self.gathers, self._rounds = False, {}
        """Whether a connection point gets its reads in rounds, and the sockets that wait for each one's round."""
        self.fails_to_pass, self._diverted = lambda: False, {}
        self._skews_s = defaultdict(float)
        self.assembly = kind(
            config, self._output, self.time_us, now_ms=lambda: int(self.loop.time() * 1000), origin_ms=origins(rng)
        )
        self.assembly.matched_disk.wall_us = lambda slot: self.time_us(Peer(EXIT_POINT, slot))
        self.assembly.instruct, self.assembly.stopper = self._instruct, self._stop
        self._tick()

    def time_us(self, peer=None):
        return int((self.loop.time_of_day() + self._skews_s[peer]) * 1e6)

    def skew(self, rng, layers):
        """Give the slices of these layers wrong clocks, and now and then set an exit point's forward or back."""

        def step():
            self._skews_s[Peer(EXIT_POINT, rng.randrange(3))] = rng.choice(SKEWS_S)

        self._skews_s |= {Peer(layer, slot): rng.choice(SKEWS_S) for layer in layers for slot in range(8)}
        for _ in range(rng.choice((0, 2, 6))):
            self.loop.call_later(1 + rng.random() * 5, step)

    def open(self, protocol, speaks="", address=None, name=""):
        """Connect to the connection point with this address, or to any. Raises ConnectionRefusedError."""
        serving = sorted(self.assembly.serving)
        if address is not None:
            serving = [peer for peer in serving if peer == Peer(CONNECTION_POINT, int(address.rpartition(":")[2]))]
        if not serving:
            raise ConnectionRefusedError
        self._count += 1
        peer = self.rng.choice(serving)
        if speaks and self._diverted.get(peer) and (sibling := self._diverted[peer].pop()) in serving:
            peer = sibling
        socket = self.sockets[self._count] = Socket(self, peer, self._count, protocol)
        self.feed(socket.peer, m.ClientConnected(socket.number, "127.0.0.1", "", speaks))
        socket.name = name
        protocol.connection_made(socket)
        return socket

    def client(self, client_id, *, is_plain=False, **options):
        """Return an SDK client that is not connected yet."""

        def connector(address=None):
            async def connect(factory):
                socket = self.open(factory(), address=address, name=client_id)
                if is_plain:
                    self.feed(socket.peer, m.ClientPassable(socket.number))
                return socket

            return connect

        rng = random.Random(self.rng.random())
        options |= {"instance": rng.getrandbits(63), "rng": rng, "backoff_s": (0.05, 0.2), "connect_timeout_s": 600}
        return Client([connector()], resolve=connector, client_id=client_id, **options)

    def request(self, kind, **arguments):
        self.wake()
        return self.assembly.request(m.OperatorRequest(kind, msgspec.json.encode(arguments)))

    def parts(self):
        return {peer: self.assembly.roles[peer].machine.parts for peer in self.assembly.connection_points()}

    def stall(self, lane_or_disk, seconds):
        self.stalled[lane_or_disk] = max(self.stalled[lane_or_disk], self.loop.time() + seconds)
        self.loop.call_later(seconds, self.wake)

    def suspend(self, peer, seconds):
        """Stop a slice or the coordinator, as SIGSTOP does. Afterwards it reads its lanes and sockets in any order."""

        def resume():
            if self.suspended.get(peer) is events:  # otherwise it has crashed
                del self.suspended[peer]
                for event in (m.Tick(self.assembly.now_ms(peer), int(1000 * seconds) * (seconds > 1)), *events):
                    self.feed(peer, event)
                for socket in self.sockets.values():
                    socket.wake()

        if peer not in self.suspended:
            events = self.suspended[peer] = []
            self.stall(peer, seconds)
            self.loop.call_later(seconds, resume)

    def is_moving(self):
        return max([0, *self.stalled.values(), *self.full.values(), *self.lossy.values()]) <= self.loop.time()

    def feed(self, peer, event):
        if peer not in self.suspended:
            self.assembly.feed(peer, event)
        elif type(event) is not m.Tick:
            self.suspended[peer].append(event)
        self.wake()

    def gather(self, socket):
        if socket.peer not in self._rounds:
            self.loop.call_later(ROUND_S, self._read_round, socket.peer)
        self._rounds.setdefault(socket.peer, {})[socket.number] = socket

    def _read_round(self, peer):
        waiting = self._rounds.pop(peer)
        sockets = [one for number, one in waiting.items() if self.sockets.get(number) is one and one.is_readable]
        if sockets:
            self.feed(peer, m.ClientReads([one.read() for one in sockets]))
        for one in sockets:
            one.wake_for_rest()

    def land_writes(self, peer):
        """Commit a random part of a dying process's queued batches, of which it learns nothing."""
        disk, now = self.assembly.session_disks.get(peer), self.loop.time()
        if disk and disk.waiting and not self.crashes_lose_all and max(self.stalled[peer], self.full[peer]) <= now:
            disk.sync(self.rng.randint(0, disk.waiting))

    def crash(self, peer):
        self.land_writes(peer)
        crash_peer(self.assembly, peer, lambda count: 0 if self.crashes_lose_all else self.rng.randint(0, count))
        self._cut_all(peer)
        self.wake()

    def _stop(self, peer, incarnation):
        self.assembly.stop(peer, incarnation)
        if peer not in self.assembly.roles:
            # Unlike in a crash, the client still gets what was written before the broker closed its socket.
            self.sockets = {at: one for at, one in self.sockets.items() if one.peer != peer or not one.was_expelled}
            self._cut_all(peer)

    def _cut_all(self, peer):
        self.suspended.pop(peer, None)
        for socket in [one for one in self.sockets.values() if one.peer == peer]:
            del self.sockets[socket.number]
            if socket.latency_s is not None:
                socket.cut()

    def _output(self, peer, number, data):
        socket = self.sockets.get(number)
        if socket is None or socket.latency_s is None:
            return
        socket.was_expelled |= data is None
        if socket.latency_s or socket.arrival >= self.loop.time():
            socket.arrival = max(self.loop.time() + socket.latency_s, socket.arrival + 1e-6)
            self.loop.call_at(socket.arrival, socket.arrive, data)
        else:
            socket.arrive(data)

    def _instruct(self, peer, instructions):
        for one in instructions:
            for callback in self.on_instruction:
                callback(peer, one)
            if type(one) in (m.PauseClient, m.ResumeClient) and one.connection in self.sockets:
                self.sockets[one.connection].is_paused = type(one) is m.PauseClient
                self.sockets[one.connection].wake()
            elif type(one) is m.CatchUpClient and one.connection in self.sockets:
                self.sockets[one.connection].must_catch_up = True
                self.sockets[one.connection].wake()
                continue
            elif type(one) is m.CloseClient and one.connection in self.sockets:
                self.sockets[one.connection].was_moved = one.has_moved
            elif type(one) is m.PassClient:
                self._pass(peer, one)
            elif type(one) is m.DivertClients:
                self._diverted[peer] = [peer._replace(slot=one.slot)] * len(one.addresses)
            elif type(one) is m.Store:
                for callback in self.on_store:
                    callback(peer, one.writes)
            relay = one.message if type(one) is m.Send else None
            if type(relay) is not m.Relay or self.lossy[relay.sender, relay.receiver] <= self.loop.time():
                yield one

    def _pass(self, donor, order):
        """Pass a socket to a sibling, or back if that fails. It is lost if the process that holds it dies."""
        self._count += 1
        number, incarnations, taker = self._count, self.assembly.incarnations, donor._replace(slot=order.slot)
        if socket := self.sockets.pop(order.connection, None):
            self.sockets[number], socket.number, socket.is_paused = socket, number, True
            socket.is_unread = not order.state
            socket._up.extendleft(filter(None, [order.unread]))
        self.loop.call_soon(self.feed, donor, m.ClientClosed(order.connection))

        def hold(holder, then):
            if socket:
                socket.peer = holder
            incarnation, delay_s = incarnations.get(holder), self.rng.choice((0.0002, 0.002, 0.002, 0.1))
            self.loop.call_later(delay_s, lambda: incarnations.get(holder) == incarnation and then(holder))

        def adopt(holder):
            if not self.parts()[holder].availability.may_serve:
                hold(holder, adopt)
                return
            if socket:
                socket.is_paused = False
                socket.wake()
            self.feed(holder, m.ClientConnected(number, "127.0.0.1", "", "mqtt" * bool(order.state), state=order.state))
            if number not in self.sockets:
                self.feed(holder, m.ClientClosed(number))
            elif holder == taker:
                self.feed(holder, m.ClientPassable(number))

        hold(donor, lambda _: hold(taker if taker in incarnations and not self.fails_to_pass() else donor, adopt))

    def _sync(self, peer):
        if (full_s := self.full[peer] - self.loop.time()) > 0:
            self._waiting[peer] = self.assembly.incarnations[peer]
            self.feed(peer, m.WritesWait(DISK_FULL))
            self.stall(peer, min(full_s, 0.5))
            return
        if self._waiting.pop(peer, None) == self.assembly.incarnations[peer]:
            self.feed(peer, m.WritesWait(""))
        self.assembly.sync(peer, self.rng.choice((1, None)))

    def wake(self, delay_s=0.0005):
        if not self._is_due:
            self._is_due = True
            self.loop.call_later(delay_s, self._pump)

    def _pump(self):
        """Deliver until nothing is left, or stop early, so that clients and faults meet messages in flight."""
        self._is_due = False
        assembly, rng, now = self.assembly, self.rng, self.loop.time()
        while rng.random() > 0.02:
            while self.interruptions:
                self.interruptions.pop()()
            moving = [lane for lane in assembly.lanes if self.stalled[lane] <= now and lane[1] not in self.suspended]
            if moving and rng.random() < 0.9:
                assembly.deliver(*rng.choice(moving))
            elif touched := assembly.touched.difference(self.suspended):
                assembly.drain(rng.choice(sorted(touched)))
            elif unsynced := [peer for peer in assembly.unsynced() if self.stalled[peer] <= now]:
                self._sync(rng.choice(unsynced))
            elif not moving:
                return
        self.wake(0.01)

    def _tick(self):
        for peer in (COORDINATOR_PEER, *self.assembly.roles):
            self.feed(peer, m.Tick(self.assembly.now_ms(peer)))
        self.loop.call_later(TICK_S, self._tick)
