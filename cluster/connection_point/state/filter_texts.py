"""Recovers a subscription's filter as its author wrote it, for every query that shows one to an operator.

A session stores what the matchers need. For an MQTT client that is a translation of its topic filter, and for a
condition it includes the tests of its permission and its sources.
"""

from typing import Final, NamedTuple, Protocol, runtime_checkable

from cluster.conditions.parts import part_of
from cluster.connection_point.state.records import Connection, Session
from cluster.connection_point.state.table import ClientTable
from cluster.mqtt.subscribing import split_carried

LISTED_CHARACTERS: Final = 2_000


@runtime_checkable
class TranslatingEndpoint(Protocol):
    """The endpoint of an MQTT socket. Only it has the topic filters of a clean session."""

    def written_subscription(self, number: int) -> str | None: ...


class FilterTexts(NamedTuple):
    filter: str
    """The subscription in the filter language, with its rule."""
    written: str | None = None
    """An MQTT client's topic filter as it has sent it. None for other clients, which have written `filter`."""

    def listed(self) -> dict[str, str]:
        """Return the texts for a list of subscriptions, in which long ones are truncated."""
        return {name: _cut(text) for name, text in self._asdict().items() if text is not None}


def filter_texts(session: Session, number: int, table: ClientTable) -> FilterTexts:
    """Return the texts of one of `session.subscription_texts`."""
    if session.is_condition and (definition := table.definitions.get(part_of(session.client_id)[0])):
        return FilterTexts(definition.text)
    stored, running = session.subscription_texts[number].filter.strip(), session.rule_subscriptions.get(number)
    if session.durable is None and running is not None and running.parsed is not None:
        stored = f"{stored} then {running.parsed.text}"  # only a durable session keeps the whole text
    return texts_of_subscribe(stored, number, table.connection_of(session))


def texts_of_subscribe(stored: str, number: int, connection: Connection | None) -> FilterTexts:
    """Return the texts of the subscription that a Subscribe frame with this filter and number opens."""
    if parts := split_carried(stored):
        return FilterTexts(*parts)
    if connection is not None and isinstance(connection.endpoint, TranslatingEndpoint):
        return FilterTexts(stored, connection.endpoint.written_subscription(number))
    return FilterTexts(stored)


def _cut(text: str) -> str:
    return text if len(text) <= LISTED_CHARACTERS else text[:LISTED_CHARACTERS] + "…"
