"""Applies the owner's privacy rules to a reading before it leaves the site.

The rules guarantee that a removed or coarsened value leaves in no other form that the broker knows of: not at another
depth of the payload, not as a copy made by a payload rule, and not in the raw payload, the properties, the topic, the
key or the client id. A reading that a rule cannot decide stays on the site.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from typing import Any, Final

from cluster.config.ngsi import RECORD_ATTRIBUTES
from cluster.language.evaluate import evaluate
from cluster.language.filter import parse
from cluster.language.normal import ABSENT, NOTHING, AnyAtom, GeoAtom, Kinds, NormalForm
from cluster.language.tree import EVERYTHING, Not, Tree, attributes_of
from cluster.messages import Definition
from cluster.mqtt.publishing import retained_key
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import TopicMeaning
from cluster.uplink.privacy.coarsening import Coarsener, UndecidedError, interval_start_s
from cluster.uplink.privacy.names import Names, nested_views, paths_of
from cluster.uplink.privacy.payloads import checked_content, is_json_document, is_payload_copy, masked
from cluster.uplink.privacy.results import query_of, refusal_of
from cluster.uplink.privacy.settings import ALL, NONE, PrivacySettings
from cluster.uplink.reading import Leaves, Reading, Withheld
from cluster.wire.results import HIDDEN, PUBLISHER_PREFIX, SCOPE_ATTRIBUTE, reserved_names

EXPLANATIONS: Final = {
    "readings": "`readings` does not include it",
    "results": "it is the result of a condition that `results` does not release",
    "redefined": "it is the result of an earlier definition of a condition, which may reveal what the rules hide",
    "never": "`never` is true for it",
    "unknown": "`never` is unknown for it, because an attribute is missing or has another type",
    "coarsen": "an attribute of `coarsen` is not a number, a whole place or a time",
    "payload": "its payload gives no attributes, so the rules cannot check it; `raw` can release it",
    "internal": "it is the state of the NGSI server, which never leaves",
    "withdrawal": "it withdraws a retained reading, which is applied upstream only if that reading has left",
}
"""Why a reading stays on the site, by the label of its counter."""

TOPIC: Final = "topic"
PUBLISHER_NAMES: Final = ("edge.publisher", "origin.publisher")
RESULT_TIMES: Final = ("at", "since")
INTERNAL_KEYS: Final = ("ngsi#writer", "ngsi#subscription#")
"""The retained publications in which the NGSI server keeps its token, and subscriptions with their credentials."""
KEY_BYTES: Final = 16


class Privacy:
    """The compiled rules of one version of the section `privacy`.

    Args:
        salt: A secret of the site, with which keys are hashed. It must stay the same across restarts.
        payloads: The broker's payload rules, which may copy values to other names.
        conditions: The configured conditions as the broker runs them.

    Attributes:
        refusals: Why the results of a condition in `results` stay on the site, by the condition's name.
    """

    def __init__(
        self,
        settings: PrivacySettings,
        salt: bytes,
        payloads: PayloadReader | None = None,
        conditions: Mapping[str, Definition] | None = None,
    ) -> None:
        self.settings = settings
        self._salt = salt
        self._payloads = payloads or PayloadReader()
        self._readings, self._raw = _tree_of(settings.readings), _tree_of(settings.raw)
        self._never = None if settings.never is None else parse(settings.never).tree
        self._never_names = frozenset() if self._never is None else attributes_of(self._never)
        self._only = None if settings.only is None else Names(settings.only, at_top=True)
        self._without = Names(settings.without)
        self._set_suffixes = tuple(f".{name}" for name in settings.set)
        self._coarseners = [Coarsener(rule) for rule in settings.coarsen]
        self._coarsened = Names(name for one in self._coarseners for name in one.names)
        self._interval_s = max((rule.interval_s for rule in settings.coarsen), default=0)
        self.hold_us = 1_000_000 * self._interval_s
        self._hides_values = bool(settings.without or settings.coarsen or settings.set) or self._only is not None
        self._has_rules = self._hides_values or self._never is not None or settings.readings != ALL
        self._hides_publisher = any(name in self._without for name in PUBLISHER_NAMES) or (
            self._only is not None and not any(name in self._only for name in PUBLISHER_NAMES)
        )
        self._hidden = Names((*settings.without, *settings.set))
        self.refusals = {name: why for name in settings.results if (why := self._refusal(name, conditions or {}))}
        self._computed: dict[tuple[Definition, ...], frozenset[str] | None] = {(): None}
        """A cache of `_computed_names`."""

    def apply(self, reading: Reading) -> Leaves | Withheld:
        """Return what may leave of a reading, which is changed in place, or the label of the rule that withholds it."""
        if reading.publisher.startswith(PUBLISHER_PREFIX):
            return self._apply_to_result(reading)
        if reading.key.startswith(INTERNAL_KEYS) or not RECORD_ATTRIBUTES.isdisjoint(reading.attributes):
            return Withheld("internal")
        if not self._has_rules:
            return Leaves(reading)
        if reading.is_withdrawal:
            return Withheld("withdrawal")
        if not evaluate(self._readings, reading.attributes):
            return Withheld("readings")
        verdicts = self._never_verdicts(reading.attributes)
        if True in verdicts or None in verdicts:
            return Withheld("never" if True in verdicts else "unknown")
        return self._changed(reading, frozenset())

    def local_filter(self, interest: NormalForm) -> NormalForm:
        """Return a filter that holds for every raw reading which satisfies `interest` after `apply`.

        Tests of changed values are dropped, because a raw position outside an area may have a cell centre inside it.
        """
        if self.settings.readings == NONE:
            return NOTHING
        if not self._has_rules:
            return interest
        form = tuple(dict.fromkeys(tuple(filter(self._is_unchanged, atoms)) for atoms in interest))
        return ((),) if () in form else form

    def _is_unchanged(self, atom: AnyAtom) -> bool:
        """Return whether an atom that holds for what leaves also holds for the raw reading."""
        if isinstance(atom, Kinds) and atom.mask & ABSENT:
            return False
        names = (atom.latitude, atom.longitude) if isinstance(atom, GeoAtom) else (atom.attribute,)
        return not any(
            name in self._coarsened or name in self.settings.set or name in (TOPIC, "value") for name in names
        )

    def _never_verdicts(self, attributes: Mapping[str, Any]) -> list[bool | None]:
        never = self._never
        return [] if never is None else [evaluate(never, view) for view in nested_views(attributes, self._never_names)]

    def _apply_to_result(self, reading: Reading) -> Leaves | Withheld:
        """Turn a condition's result into an ordinary reading. Its input was checked, so `never` may be unknown."""
        name = reading.publisher.removeprefix(PUBLISHER_PREFIX)
        if name not in self.settings.results:
            return Withheld("results")
        if (computed := self._computed_names(reading.computed_by)) is None:
            return Withheld("results" if name in self.refusals else "redefined")
        if True in self._never_verdicts(reading.attributes):
            return Withheld("never")
        reading.attributes.pop(SCOPE_ATTRIBUTE, None)
        for one in RESULT_TIMES if self._interval_s else ():
            if one in reading.attributes:
                reading.attributes[one] = interval_start_s(reading.attributes[one], self._interval_s)
        # The key's generation is left out, so that a redefined condition replaces its former results.
        reading.key = reading.key and self._hashed(f"{name}/{reading.key.rpartition('/')[2]}")
        return self._changed(reading, computed)

    def _refusal(self, name: str, definitions: Mapping[str, Definition]) -> str:
        return refusal_of(name, definitions, self._never, self._hidden, self._coarsened)

    def _computed_names(self, computed_by: tuple[Definition, ...]) -> frozenset[str] | None:
        """Return the attributes that a condition computes, which `only` keeps, or None if its results must stay."""
        if computed_by not in self._computed:
            own = computed_by[0]
            names = reserved_names(own.name) | {one.name for one in query_of(own).show or ()}
            is_refused = self._refusal(own.name, {one.name: one for one in computed_by})
            self._computed[computed_by] = None if is_refused else names
        return self._computed[computed_by]

    def _changed(self, reading: Reading, computed: frozenset[str]) -> Leaves | Withheld:
        """Apply the rules that change a reading. `computed` names the attributes that a condition has computed."""
        raw, content = reading.attributes, reading.content
        topic = raw.get(TOPIC)
        meaning = self._payloads.meaning(topic) if type(topic) is str else TopicMeaning({})
        try:
            attributes, private = self._changed_attributes(raw, meaning, computed)
        except UndecidedError:
            return Withheld("coarsen")
        is_changed = not raw.items() <= attributes.items()
        is_checked = self._has_rules and (is_changed or not evaluate(self._raw, raw))
        if is_checked:
            attributes = {
                name: one for name, one in attributes.items() if not is_json_document(one)
            } | self.settings.set
        if content is not None and TOPIC not in attributes:
            content = None
        elif content is not None and is_checked:
            if is_changed and is_payload_copy(raw.get(meaning.value), content.payload):
                attributes.pop(meaning.value, None)
            own = {name: one for name, one in raw.items() if name != TOPIC and name not in meaning.attributes}
            if (content := checked_content(content, own, attributes, meaning.value)) is None:
                return Withheld("payload")
        if type(topic) is str and type(attributes.get(TOPIC)) is str and reading.key == retained_key(topic):
            reading.key = retained_key(attributes[TOPIC])
        elif reading.key and self._hides_values and not computed:
            reading.key = self._hashed(reading.key)
        if self._hides_publisher or masked(reading.publisher, private) != reading.publisher:
            reading.publisher, reading.instance, reading.sequence = "", 0, 0
        reading.attributes, reading.content = attributes, content
        if not self._interval_s:
            return Leaves(reading)
        interval_us = self._interval_s * 1_000_000
        reading.time_us -= reading.time_us % interval_us
        return Leaves(reading, reading.time_us + interval_us)

    def _changed_attributes(
        self, raw: Mapping[str, Any], meaning: TopicMeaning, computed: frozenset[str]
    ) -> tuple[dict[str, Any], list[Any]]:
        """Return the attributes that leave, and the raw values that the rules hide. Raises UndecidedError."""
        paths = paths_of(raw)
        removed = {name for name, path in paths.items() if self._is_removed(path)}
        for name, sources in meaning.mapping.sources.items() if meaning.mapping else ():
            copies = (name, *sources)
            if any(self._is_removed(one) or one in self._coarsened for one in copies):
                removed.update(one for one in copies if one != TOPIC and one not in self._coarsened)
        attributes = {
            name: value
            for name, value in raw.items()
            if name not in removed and (self._only is None or name in self._only or name in computed)
        }
        private = [raw[name] for name in removed & raw.keys() if raw[name] != self.settings.set.get(name)]
        for coarsener in self._coarseners:
            coarsened = coarsener.coarsened(attributes, paths)
            exact = {attributes[name] for name, value in coarsened.items() if value != attributes[name]}
            if coarsener.is_place:  # a payload's envelope gives the position under its own names too
                copied = {value for value in exact if value % 1}
                attributes = {name: one for name, one in attributes.items() if name in coarsened or one not in copied}
            attributes |= coarsened
            private += exact
        if type(attributes.get(TOPIC)) is str:
            attributes[TOPIC] = masked(attributes[TOPIC], private)
        return attributes | self.settings.set, private

    def _is_removed(self, path: str) -> bool:
        return path in self._without or f".{path}".endswith(self._set_suffixes) or path.startswith(HIDDEN)

    def _hashed(self, key: str) -> str:
        return hmac.digest(self._salt, key.encode(), "sha256")[:KEY_BYTES].hex()


def _tree_of(text: str) -> Tree:
    return EVERYTHING if text == ALL else Not(EVERYTHING) if text == NONE else parse(text).tree
