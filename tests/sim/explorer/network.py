"""The swarm's network, with sockets that fill and a power supply that fails."""

from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial

from cluster import messages as m
from cluster.exit_point.marks import WrittenMarks
from tests.sim.combined.network import Network

KERNEL_BYTES = 150
"""What a throttled client's socket takes between two of its reads. That is one or two notifications."""


def actor_of(client_id):
    """Return the name of a client's actor, which lacks the user."""
    return client_id.rpartition("/")[2]


@dataclass
class _Buffer:
    """unwritten: what the broker keeps because the socket is full. waiting: the pass that waits for it."""

    unread: int = 0
    unwritten: list = field(default_factory=list)
    waiting: list = field(default_factory=list)


class SiteNetwork(Network):
    """first: the slot that a client reaches next. away: the event before which a client reaches none.

    latest: each client's latest socket. throttled: the clients whose sockets fill, unless they call `read`.
    """

    def __init__(self, *arguments):
        self.first, self.away, self.latest, self.throttled = {}, {}, {}, set()
        self._buffers = defaultdict(_Buffer)
        self._appends, self._committed = defaultdict(list), {}  # by slot: (offset, record), and the last cut's offset
        super().__init__(*arguments)
        self.on_instruction.append(self._note_output)

    def open(self, protocol, speaks="", address=None, name=""):
        name = actor_of(name)
        if name in self.away and not self.away[name].is_set():
            raise ConnectionRefusedError
        slot = self.first.pop(name, None)
        self.latest[name] = super().open(protocol, speaks, address if slot is None else f"in-process:{slot}", name)
        return self.latest[name]

    # Sockets that fill ------------------------------------------------------------------------------------------------

    def _output(self, peer, number, data):
        socket = self.sockets.get(number)
        if socket is not None and socket.name in self.throttled:
            buffer = self._buffers[socket]
            buffer.unread += len(data or b"")
            if buffer.unread > KERNEL_BYTES:
                if not buffer.unwritten:
                    self.loop.call_soon(lambda: socket in self._buffers and self.feed(peer, m.ClientFull(number)))
                buffer.unwritten.append(data)
                socket.was_expelled |= data is None
                return
        super()._output(peer, number, data)

    def _pass(self, donor, order):
        """As in the shell, a socket leaves only once the broker has written everything to it."""
        socket = self.sockets.get(order.connection)
        if socket not in self._buffers or not (buffer := self._buffers[socket]).unwritten:
            super()._pass(donor, order)
            return
        socket.is_paused = True
        buffer.waiting.append(partial(super()._pass, donor, order))

    def _stop(self, peer, incarnation):
        """A process that ends loses what its full sockets have not taken."""
        super()._stop(peer, incarnation)
        for socket in [one for one in self._buffers if one.peer == peer and peer not in self.assembly.roles]:
            if self._buffers.pop(socket).unwritten:
                socket.cut()

    def read(self, name):
        """Let a throttled client read all that was written to it."""
        for socket in [one for one in self._buffers if one.name == name]:
            buffer = self._buffers.pop(socket)
            for data in buffer.unwritten:
                super()._output(socket.peer, socket.number, data)
            if buffer.unwritten:
                self.feed(socket.peer, m.ClientFree(socket.number))
            for action in buffer.waiting if socket.number in self.sockets else ():
                action()

    # The end of all processes -----------------------------------------------------------------------------------------

    def _note_output(self, peer, one):
        if type(one) is m.AppendOutput:
            self._appends[peer.slot].append((len(self.assembly.matched_disk.slot(peer.slot).rows), one.matched))
        elif type(one) in (m.CutOutput, m.SealOutput):
            self._committed[peer.slot] = len(self.assembly.matched_disk.slot(peer.slot).rows)

    def stop_all(self):
        """End every process in good order, so that its writes reach the disk, and its output its clients."""
        for peer, incarnation in list(self.assembly.incarnations.items()):
            if disk := self.assembly.session_disks.get(peer):
                disk.sync()
            self._stop(peer, incarnation)
        self.assembly.lanes.clear()

    def cut_power(self):
        """End every process at once. Return the rows that the matched output loses."""
        for peer, incarnation in list(self.assembly.incarnations.items()):
            self.land_writes(peer)
            self.assembly.stop(peer, incarnation)
            self._cut_all(peer)
        self.assembly.lanes.clear()
        return [row for slot in sorted(self._appends) for row in self._lose_rows(slot)]

    def _lose_rows(self, slot):
        """Cut a log back to a random record that was not synced."""
        log, appends = self.assembly.matched_disk.slot(slot), self._appends[slot]
        safe = max(log.durable, self._committed.get(slot, 0))
        if not (unsynced := [at for at, (offset, _) in enumerate(appends) if offset >= safe]):
            return []
        first = self.rng.choice((unsynced[0], self.rng.choice(unsynced)))
        end = appends[first][0]
        lost, log.marks = log.rows[end:], WrittenMarks()
        del log.rows[end:], log.stamps[end:], appends[first:]
        for _, record in appends:
            log.marks.add(record)
        return lost
