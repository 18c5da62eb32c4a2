"""The connections and sessions of a connection point."""

from dataclasses import dataclass, field

from cluster.connection_point.state.prefix_index import PrefixIndex
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.shared_rules import SharedRules
from cluster.connection_point.state.withheld import WithheldMessages
from cluster.messages import Definition


@dataclass(slots=True)
class ClientTable:
    """Connections and sessions by their keys. The code that opens or ends one also adds or removes its entry."""

    connections: dict[int, Connection] = field(default_factory=dict)
    sessions: dict[int, Session] = field(default_factory=dict)
    """Sessions by session number, including durable sessions whose client is offline."""
    by_client_id: dict[str, Session] = field(default_factory=dict)
    """The sessions that have a connection."""
    touched: dict[int, Session] = field(default_factory=dict)
    """Sessions, by number, that may have frames to send. They are flushed after each batch of events."""
    holding: set[int] = field(default_factory=set)
    """The numbers of the connections whose sessions have made publishers wait since the last tick."""
    recounted: set[int] = field(default_factory=set)
    """The numbers of the sessions whose subscriptions or queues have changed since the last tick."""
    stalled: dict[int, Session] = field(default_factory=dict)
    """The sessions, by number, that may have `Session.stalled_ms` set."""
    placed: dict[str, str] = field(default_factory=dict)
    """The `PlacedReport.id` of each condition that is placed on gateways, by the client id of its session."""
    definitions: dict[str, Definition] = field(default_factory=dict)  # of the conditions, by name
    condition_receives: dict[str, str] = field(default_factory=dict)
    """The `Definition.receives` of each condition and shared rule, by its name."""
    indexes: dict[str, PrefixIndex] = field(default_factory=dict)
    """The index of each prefix whose sessions an operator is deleting."""
    withheld: WithheldMessages = field(default_factory=WithheldMessages)
    shared_rules: SharedRules = field(init=False)

    def __post_init__(self) -> None:
        self.shared_rules = SharedRules(self.sessions)

    def add_session(self, number: int, session: Session) -> None:
        self.sessions[number] = session
        for prefix, index in self.indexes.items():  # a session that moves here must not escape a deletion
            if session.client_id.startswith(prefix):
                index.entries.add((session.client_id, number))

    def connection_of(self, session: Session) -> Connection | None:
        return None if session.connection is None else self.connections.get(session.connection)

    def moves_itself(self, session: Session) -> bool:
        """Return whether this is an ordinary SDK session, whose client opens the copy at the receiver."""
        return session.durable is None and session.connection is not None and not self.is_mqtt(session)

    def is_mqtt(self, session: Session) -> bool:
        """Return whether a session's client is connected over MQTT."""
        return session.connection is not None and self.connections[session.connection].is_mqtt
