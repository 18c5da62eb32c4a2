"""Evaluates the privacy rule `never`, on outgoing readings and on the input of conditions with outgoing results."""

from collections.abc import Mapping
from typing import Any

from cluster.language.evaluate import evaluate
from cluster.language.filter import parse
from cluster.language.inputs import tree_inputs
from cluster.payloads.reader import PayloadReader
from cluster.uplink.privacy.copies import Account
from cluster.uplink.privacy.names import Names, nested_views
from cluster.uplink.reading import Reading
from cluster.wire.content import take_content


class Never:
    """A filter that applies at every depth of a reading, and to the values that the payload reader has skipped."""

    def __init__(self, text: str, payloads: PayloadReader) -> None:
        self.tree = parse(text).tree
        self._names, self._payloads = tree_inputs(self.tree), payloads
        self.paths = Names(self._names)

    def label(self, account: Account) -> str:
        """Return the label under which a reading is withheld, or "" if the filter is certainly false for it."""
        verdicts = [evaluate(self.tree, view) for view in nested_views(account.seen, self._names)]
        if True in verdicts:
            return "never"
        if None in verdicts:
            return "unknown"
        return "skipped" if account.is_blind else ""

    def withholds(self, publication: Mapping[str, Any]) -> bool:
        """Return whether a decoded publication is withheld."""
        attributes = dict(publication)
        reading = Reading(attributes, take_content(attributes))
        return bool(self.label(Account(reading, self._payloads, knows_rules=True)))
