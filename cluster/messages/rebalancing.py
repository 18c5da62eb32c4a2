"""The requests with which the coordinator evens out the connection points' load. A reply echoes the request's `number`.

Loads are estimates in microseconds of CPU time per second. See `coordinator/rebalancing.py`.
"""

import msgspec

from cluster.messages.base import Message


class MeasureLoad(Message, frozen=True, array_like=True, tag=190, gc=False):
    """Coordinator to connection point: report your clients' load since the previous such request."""

    number: int


class LoadMeasured(Message, frozen=True, array_like=True, tag=191, gc=False):
    """The reply to MeasureLoad."""

    number: int
    sessions: int
    load: float
    hottest: float
    """The load of the busiest session."""
    noise: float
    """The standard deviation of `load` if messages arrive at random times."""
    fixed: float = 0
    """The load of the clean MQTT subscribers whose sockets cannot be passed. They move only if this slice leaves."""
    hottest_publisher: float = 0
    """The load of the busiest session that publishes more messages than it receives."""
    divided: float = 0
    """The load of the parts of divided conditions, and of the conditions that have keys and so may be divided."""
    subscribers: float = 0
    """The load of the other sessions that receive at least as many messages as they publish."""


class Share(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The load that one connection point should give to another."""

    taker: int  # the slot of the connection point that receives the sessions
    load: float
    single: float
    """The largest load of one session that may move although it exceeds the share."""


class ChooseClients(Message, frozen=True, array_like=True, tag=192, gc=False):
    """Coordinator to connection point: choose sessions for these shares by the last measurement, but move none yet."""

    number: int
    shares: list[Share]
    without_rules: list[int]
    """The takers that may lack the space for rule state."""


class ShedClients(Message, frozen=True, array_like=True, tag=193, gc=False):
    """Coordinator to connection point: move a batch of up to `count` of the chosen sessions."""

    number: int
    takers: dict[int, str]
    """The slots that may get sessions, in the order in which to serve them, each with its address for clients."""
    count: int


class ClientsChosen(Message, frozen=True, array_like=True, tag=194, gc=False):
    """The reply to ChooseClients, and to ShedClients once the batch has ended."""

    number: int
    waiting: dict[int, int]
    """The number of chosen sessions that have yet to move, by taker."""
    reconnects: int = 0
    """After ChooseClients, how many of their clients will have to reconnect."""
    moved: int = 0
    """After ShedClients, how many sessions have left."""


RebalancingMessage = MeasureLoad | LoadMeasured | ChooseClients | ShedClients | ClientsChosen
