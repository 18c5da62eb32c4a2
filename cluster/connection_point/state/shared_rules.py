"""Indexes the subscriptions to shared rules, so that finding a rule's subscribers does not visit every session."""

from collections.abc import Iterator, Mapping

from cluster.conditions.definition import shared_name
from cluster.connection_point.state.records import Session


class SharedRules:
    """The subscriptions to each shared rule, as (session number, subscription number)."""

    def __init__(self, sessions: Mapping[int, Session]) -> None:
        self._sessions = sessions
        self._by_name: dict[str, dict[tuple[int, int], None]] = {}
        self._names: dict[tuple[int, int], str] = {}

    def update(self, session: int, number: int, normal_form: bytes | None) -> None:
        """Record a subscription's new filter, or its removal if `normal_form` is None."""
        key = session, number
        name, former = shared_name(normal_form), self._names.get(key, "")
        if name == former:
            return
        if former:
            del self._names[key], self._by_name[former][key]
            if not self._by_name[former]:
                del self._by_name[former]
        if name:
            self._names[key] = name
            self._by_name.setdefault(name, {})[key] = None

    def names(self) -> list[str]:
        """Return the names of the shared rules that have a subscriber."""
        return [name for name in self._by_name if any(self.subscribers(name))]

    def subscribers(self, name: str) -> Iterator[tuple[Session, int]]:
        """Yield the session and the number of each subscription to a shared rule, oldest first."""
        for session, number in self._by_name.get(name, ()):
            if session in self._sessions:  # the subscriptions of an ended session are removed gradually
                yield self._sessions[session], number
