"""One connection to the durable session of a worker group's partition.

It does not reconnect, because another member may have read the partition in the meantime. Its unread notifications are
discarded instead, and the member opens a new connection if it still has the lease.
"""

import asyncio
import secrets
from collections.abc import Callable

from cluster.client.channel import Channel
from cluster.client.connection import Callbacks, ClientConnection
from cluster.client.core.inbox import Inbox
from cluster.client.core.protocol import ClientProtocol
from cluster.client.core.requests import Request
from cluster.client.groups.options import GroupOptions
from cluster.client.notices import LOG, Notices
from cluster.errors import ConnectionLostError, KittiwakeError, RefusedError
from cluster.wire.frames import GroupDefinition, Welcome
from cluster.wire.groups import disagreement, partition_in


class _Notices(Notices):
    def not_connected(self, reason: str) -> None:
        pass  # the member warns if this lasts

    def queue_full(self) -> None:
        pass  # the member warns once for all partitions

    def lost(self, reason: str, *, reconnect: bool) -> None:
        LOG.info("%s: connection lost: %s", self._protocol.client_id, reason)  # the client itself warns of an outage


class PartitionReader:
    """Opens a partition, creating it if necessary.

    Args:
        parent: The connection of the member's client, whose addresses and credentials are used.
        arrived: Called when `queue` has grown.
        changed: Called when the reader has become ready, was refused, or has ended.
    """

    def __init__(
        self,
        parent: ClientConnection,
        options: GroupOptions,
        group_id: str,
        number: int,
        window: int,
        arrived: Callable[[PartitionReader], None],
        changed: Callable[[PartitionReader], None],
    ) -> None:
        self.number = number
        self.started_s = asyncio.get_running_loop().time()
        self.is_ready = False  # whether the partition has the group's subscription
        self.is_new = False  # whether this reader has created it
        self.was_read = False  # whether the application has received any of its notifications
        self.is_revoked = False  # whether `Notification.revoked` was True, so the application may skip some
        self.refusal: KittiwakeError | None = None
        self._options = options
        self._changed = changed
        self.protocol = ClientProtocol(f"{group_id}/{number}", secrets.randbits(63), window, durable=options.session)
        self.inbox = Inbox()
        self.queue = self.inbox.queue
        self.delivery = self.protocol.delivery
        self.delivery.open_wide(self.inbox)
        self.channel = Channel(self.protocol)
        callbacks = Callbacks(self._opened, lambda _: arrived(self), self._answered, self._ended)
        self.connection = parent.sibling(self.channel, _Notices(self.protocol), callbacks)
        self.connection.start()

    def _opened(self, welcome: Welcome) -> None:
        name, filter, first, *_ = self._options
        partition = first._replace(number=self.number)
        for number, (stored_filter, policy) in self.protocol.left_behind.items():
            # The coordinator has compared them too, but its knowledge can be a second old.
            if (stored_filter, policy) == (filter, str(partition)):
                self.is_ready = True
            elif self._options.replaces and policy == str(partition):
                self.protocol.requests.update(number, filter)
            else:
                other = partition_in(policy)
                stored = GroupDefinition(stored_filter) if other is None else other.definition(stored_filter)
                self.refusal = RefusedError(disagreement(name, stored, first.definition(filter)), code="group")
        if not self.protocol.requests.count and self.channel.is_open:
            self.is_new = True
            self.delivery.open(self.protocol.requests.open(filter, str(partition)).number, self.inbox)
        self._changed(self)

    def _answered(self, request: Request) -> None:
        self.refusal, self.is_ready = request.error, request.error is None
        self._changed(self)

    def _ended(self, error: ConnectionLostError) -> None:
        self.queue.clear()
        if self.delivery.positions is not None and error.code != "closed":
            self.delivery.positions.over = None  # a late `ack` is no error, and the next reader repeats it
        self._changed(self)

    def skips(self, position: int, former: PartitionReader) -> bool:
        """Settle a repeated notification if the application has finished it on an earlier connection."""
        own, other = self.delivery.positions, former.delivery.positions
        is_same_session = former is not self and former.protocol._session == self.protocol._session
        return is_same_session and own is not None and other is not None and own.settle_like(other, position)

    def close(self, code: str = "released") -> None:
        """Send the last acknowledgements and disconnect."""
        self.connection.stop(ConnectionLostError("the member has left the partition", reason_code=code), goodbye=True)
