"""Devices with wills, and the subscribers that watch them.

A will is owed exactly once if its device is gone, whatever has happened to the cluster. It is false while the device is
connected, if the device returns at once, and after a DISCONNECT. Only a crash or a closed socket can lose that packet.
"""

import asyncio

from cluster.mqtt import packets
from tests.sim.client import require
from tests.sim.combined.messages import number_in
from tests.sim.explorer import mqtt, sdk

WILL_HOLD_S = 3


class Watcher(sdk.Reader):
    """A durable session. It asks each will's device whether the will is true."""

    def __init__(self, site, name):
        super().__init__(site, name, slot=1, durable=True, prefix="will/")

    async def _handle(self, one):
        await super()._handle(one)
        will = self.site.ledger.messages[number_in(one.content)]
        device = self.site.actors[will.topic.removeprefix("will/")]
        with self.site.blaming(device.name):
            require(device.allows(will), f"false will: #{will.number} of {device.name} is published")


class Returning(mqtt.Connected):
    """Returns at once whenever it is disconnected. At the end, it dies."""

    phase = "late"  # the watchers are owed only what follows their subscriptions

    def __init__(self, site, name, **options):
        super().__init__(site, name, needs=["will-watcher", "will-subscriber"], **options)

    def will(self):
        will = self.site.ledger.add(lambda *given: mqtt.message_on(*given, f"will/{self.name}"))
        will.sent = self.site.now
        return will

    def allows(self, will):
        return self.is_gone and will is self.connections[-1].will

    def _go(self):
        """End the last connection for good."""
        last, self.is_gone = self.connections[-1], True
        self._acting.cancel()
        last.socket.close()
        if not last.said_goodbye:
            self.site.ledger.answered(last.will, "accepted")

    async def finish(self):
        if not self.is_gone:
            await self.site.until(lambda: self.is_ready or self.is_gone, lambda: f"{self.name} does not return")
            await asyncio.sleep(WILL_HOLD_S + 1)  # a will that is held by mistake would pass for the last one
        if not self.is_gone:
            self._go()

    def unrest(self):
        last = self.connections[-1]
        is_missing = not last.said_goodbye and last.will not in self.site.ledger.seen
        return is_missing and f"no will: {self.name} is gone, and #{last.will.number} is never published"

    def receive(self, connection, packet):
        raise AssertionError(f"{self.name} gets {packet}")


class Mortal(Returning):
    """Never returns once it is disconnected."""

    def _ended(self, connection):
        super()._ended(connection)
        if not connection.said_goodbye:
            self._go()

    def allows(self, will):
        last = self.connections[-1]  # the broker may have closed a socket whose end the device has yet to read
        return super().allows(will) or (will is last.will and last.socket.was_expelled)


class Dying(Mortal):
    """Closes its socket at the moment of the first fault."""

    def stir(self):
        if self.is_ready and not self.is_gone and not self.connections[-1].socket.is_closing():
            self.site.note(f"{self.name} goes")
            self._go()


class Leaving(Dying):
    """Sends DISCONNECT at the moment of the first fault."""

    def _go(self):
        if not (last := self.connections[-1]).socket.is_closing():
            last.said_goodbye = True
            last.send(packets.DisconnectPacket())
        super()._go()

    def allows(self, will):
        last = self.connections[-1]
        is_read = last.said_goodbye and not last.socket.was_expelled and not self.site.faults.has_lost_sockets
        return super().allows(will) and not is_read
