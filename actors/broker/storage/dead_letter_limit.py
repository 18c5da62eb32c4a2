"""Chooses the dead letters to delete at `durable.dead_letter_bytes`, for both stores, and logs who has lost them."""

import logging
from collections import Counter
from collections.abc import Sequence

from cluster.quota import overflow
from cluster.users.names import sharer_of
from cluster.wire.dead_letters import client_in

NAMED = 5  # how many clients the log names

log = logging.getLogger("kittiwake")


class Excess:
    """The lines that do not fit into a limit. Each line is given as its `head_of` and its size, oldest first."""

    def __init__(self, lines: Sequence[tuple[bytes, int]], limit_bytes: int) -> None:
        clients = [client_in(head) for head, _ in lines]
        records = [(sharer_of(client), client, size) for client, (_, size) in zip(clients, lines, strict=True)]
        self.indexes = overflow(records, limit_bytes)
        self._lost = Counter(clients[index] for index in self.indexes)

    def log_deletion(self) -> None:
        if self.indexes:
            named = ", ".join(f"{count} for {client!r}" for client, count in self._lost.most_common(NAMED))
            text = "%d records of dead letters were deleted at durable.dead_letter_bytes, among them %s"
            log.warning(text, len(self.indexes), named)
