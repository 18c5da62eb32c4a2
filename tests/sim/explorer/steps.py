"""Finds the steps of an operation, and those of the recovery from a fault.

A step is the first message or write of its type from a layer that the steady traffic does not have. So the faults also
reach the steps that a protocol gains later.
"""

from cluster import messages as m
from cluster.connection_point.channel import PeerChannel
from cluster.messages import CONNECTION_POINT, Peer
from tests.sim.combined.moves import detail_of
from tests.sim.explorer.schedule import LAYERS, name_of


class Steps:
    """on_step: called between two deliveries, with the names of the steps that the last one has caused."""

    def __init__(self, site, on_step):
        self._site, self._on_step = site, on_step
        self._seen, self._steady, self._new, self._first_epoch, self._is_watching = set(), set(), [], 0, False
        site.network.on_instruction.append(self._instructed)
        send = PeerChannel.send
        site.patch(PeerChannel, "send", lambda *given: (self._relayed(*given), send(*given)))

    @property
    def count(self):
        return len(self._seen)

    async def learn(self, traffic):
        """Take what is sent and written while this coroutine runs for the steady traffic."""
        self._seen.clear()
        await traffic
        self._steady = set(self._seen)

    def watch(self):
        self._is_watching = True

    def watch_anew(self):
        """Let every step count once more."""
        self._seen, self._new, self._is_watching = set(self._steady), [], True

    def stop(self):
        self._new, self._is_watching = [], False

    def _relayed(self, channel, _, message):
        self._saw(Peer(CONNECTION_POINT, channel._membership.slot), message)

    def _instructed(self, peer, one):
        if type(one) is m.Store:
            for write in one.writes:
                self._saw(peer, write)
        elif type(one) in (m.Send, m.Broadcast):
            self._saw(peer, one.message)
        elif type(one) in (m.PassClient, m.CloseClient, m.Spawn, m.Stop, m.Kill):
            self._saw(peer, one)

    def _saw(self, peer, what):
        name = f"{LAYERS.get(peer.layer, 'coordinator')}:{type(what).__name__}"
        name += f":{detail}" if (detail := detail_of(what)) else ""
        if type(what) in (m.Prepare, m.Begin, m.Commit, m.Retire) and (change := self._view_change()):
            name += f":{change}"
        if self._site.is_traced and type(what) not in (m.Relay, m.Heartbeat, m.Answer):
            self._site.note(f"{name_of(peer)} {what}"[:300])
        if name not in self._seen:
            self._seen.add(name)
            if self._is_watching:
                self._new.append(name)
                self._site.network.interruptions[:] = [self._report]

    def _view_change(self):
        """Name the running view change. Barriers and waves repeat, so only the first has a name of its own."""
        transition = self._site.network.assembly.coordinator._shared.transition
        if transition is None or not self._is_watching:
            return ""
        self._first_epoch = self._first_epoch or transition.after.epoch
        if (difference := len(transition.after.members) - len(transition.before.members)) != 0:
            return "adding" if difference > 0 else "removing"
        return "first" if transition.after.epoch == self._first_epoch else "later"

    def _report(self):
        names, self._new = self._new, []
        if names:
            self._site.note(f"step {' '.join(names)}")
            self._on_step(*names)
