"""Layer names, and the numbering of broker processes, clients and subscriptions.

A client key is `connection point slot << 32 | session`, and fits in 43 bits because slots are below 2048. A
subscription id is `client key << 20 | the client's subscription number`, and fits in 63 bits.
"""

from typing import NamedTuple, NewType

ClientKey = NewType("ClientKey", int)
SubscriptionId = NewType("SubscriptionId", int)
Epoch = NewType("Epoch", int)  # the number of a cluster view

SUBSCRIPTION_BITS = 20
"""Bits of a subscription id that hold the client's subscription number. The client key is in the higher bits."""
SUBSCRIPTION_MASK = (1 << SUBSCRIPTION_BITS) - 1
SESSION_BITS = 32
"""Bits of a client key that hold the session number. The connection point's slot is in the higher bits."""
SESSION_MASK = (1 << SESSION_BITS) - 1
NUMBER_BITS = 40
"""The number of low bits in a request id that hold a per-process counter.

The higher bits hold the process's incarnation number.
"""

CONNECTION_POINT = "connection_point"
ACCESS_POINT = "access_point"
MATCHER = "matcher"
EXIT_POINT = "exit_point"
COORDINATOR = "coordinator"
OPERATOR = "operator"
"""The layer name used for administrative callers, which are not cluster members."""
DATA_LAYERS = (CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT)


class Peer(NamedTuple):
    """The address of a broker process (slice): its layer and slot number. It stays the same across restarts."""

    layer: str
    slot: int

    def __str__(self) -> str:
        return f"{self.layer} {self.slot}"


COORDINATOR_PEER = Peer(COORDINATOR, 0)


def first_number(incarnation: int) -> int:
    """Return the first id that a process may issue. It exceeds all ids issued by earlier processes in its slot."""
    return incarnation << NUMBER_BITS


def client_key(slot: int, session: int) -> ClientKey:
    return ClientKey(slot << SESSION_BITS | session)


def slot_of(client: int) -> int:
    return client >> SESSION_BITS


def subscription_id(client: ClientKey, number: int) -> SubscriptionId:
    return SubscriptionId(client << SUBSCRIPTION_BITS | number)
