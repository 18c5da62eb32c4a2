"""Members of shared subscriptions that die without acknowledging anything, and those that must get their messages.

The group is owed every message. Only the crash of a clean member's connection point excuses a loss.
"""

from cluster.mqtt import packets
from tests.sim.explorer import mqtt
from tests.sim.explorer.operations import DONOR

WINDOW = 2
EXPIRY_S = 1


class Heir(mqtt.Subscriber):
    """Has a persistent session at another connection point than the dying members."""

    def __init__(self, site, name, **options):
        super().__init__(site, name, persistent=True, **options)

    def _once(self, packet):
        is_repeat = any(message.payload == packet.payload for message, _ in self.account.got)
        if is_repeat:  # QoS 1 allows that, and a crash or a move makes it uncertain what a member has had
            self.site.excuse(self.name, "redelivered")
        return ""


class Dying(mqtt.Subscriber):
    """Handles nothing. It closes its socket at the first fault, or else when the slow clients resume."""

    def __init__(self, site, name, **options):
        super().__init__(site, name, window=WINDOW, **options)
        self._has_crashed = False

    async def start(self):
        await super().start()
        self.site.spawn(self._go_when_free())

    async def dial(self, **options):
        return await super().dial(**options | {"expiry_s": EXPIRY_S})

    async def _go_when_free(self):
        await self.site.is_free.wait()
        self.stir()

    def stir(self):
        if not self.is_gone:
            self.site.note(f"{self.name} goes")
            self.is_gone = True
            self._acting.cancel()
            self.connections[-1].socket.close()

    def _ended(self, connection):
        mqtt.Connected._ended(self, connection)  # without excusing the group
        self.stir()

    def crashed(self, has_socket):
        super().crashed(has_socket)
        self._has_crashed = True

    async def finish(self):
        faults, slots = self.site.faults, {DONOR, self.connections[-1].socket.peer.slot}
        if not self.is_persistent and (self._has_crashed or faults.has_cut_power or slots & faults.crashed_slots):
            self.account.excuse("crashed")

    def receive(self, connection, packet):
        if not isinstance(packet, packets.PublishPacket):
            super().receive(connection, packet)

    def unrest(self):
        return ""  # the heir checks the group's account
