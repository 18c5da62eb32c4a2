"""Applies the owner's privacy rules to a reading before it leaves the site.

The rules guarantee that a removed or coarsened value leaves in no other form that the broker knows of: not at another
depth of the payload, not as a copy (`copies.py`), and not in the raw payload, the properties, the topic, the key, the
client id or the result of a condition. A reading that a rule cannot decide stays on the site.
"""

import hmac
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Final

from cluster.language.covering import names_of
from cluster.language.cut_lists import CUT, WHOLE_LISTS, is_in_list, may_lack_elements
from cluster.language.empties import EMPTY, empties_in, empties_text
from cluster.language.evaluate import evaluate
from cluster.language.filter import parse
from cluster.language.inputs import tree_inputs, without_terms
from cluster.language.mixed import MIXED, UNLISTED, has_unlisted, is_mixed, mixed_names, mixed_text
from cluster.language.normal import ABSENT, NOTHING, AnyAtom, Kinds, NormalForm
from cluster.language.tree import EVERYTHING, Not, Tree
from cluster.messages import Definition
from cluster.mqtt.payloads import tests_metrics
from cluster.mqtt.publishing import retained_key
from cluster.payloads.mapping import ValueMapping
from cluster.payloads.reader import PayloadReader
from cluster.payloads.text import number_if_obvious
from cluster.uplink.forms import STAMPED
from cluster.uplink.privacy.coarsening import Coarsener, UndecidedError, interval_start_s
from cluster.uplink.privacy.copies import TOPIC, Account, is_named_by_data, may_repeat, with_copies
from cluster.uplink.privacy.names import CACHED_PATHS, Names, paths_of
from cluster.uplink.privacy.never import Never
from cluster.uplink.privacy.payloads import Mask, checked_content, is_json_document, is_lines
from cluster.uplink.privacy.results import NOT_COMPUTED, Computed, Hiding, computed_of, refusal_of
from cluster.uplink.privacy.settings import ALL, NONE, PrivacySettings
from cluster.uplink.reading import Leaves, Place, Reading, Withheld
from cluster.wire.content import Content
from cluster.wire.reserved import RECORD_ATTRIBUTES
from cluster.wire.results import DERIVED_ATTRIBUTE, HIDDEN, PUBLISHER_PREFIX, SCOPE_ATTRIBUTE
from cluster.wire.split import is_further_part

PUBLISHER_NAMES: Final = ("edge.publisher", "origin.publisher")
RESULT_TIMES: Final = ("at", "since")
INTERNAL_KEYS: Final = ("ngsi#writer", "ngsi#subscription#")
"""The retained messages in which the NGSI server keeps its token, and subscriptions with their credentials."""
KEY_BYTES: Final = 16

_NO_MASK: Final = Mask(())


class Privacy:
    """The compiled rules of one version of the section `privacy`.

    Args:
        salt: A secret of the site, with which keys are hashed. It must stay the same across restarts.
        payloads: The broker's payload rules, which may copy values to other names, or None if they are unknown.
        conditions: The configured conditions as the broker runs them.
        first: The rules with which the broker was started, if they are not `settings`.

    Attributes:
        refusals: Why the results of a condition in `results` stay on the site, by the condition's name.
    """

    def __init__(
        self,
        settings: PrivacySettings,
        salt: bytes,
        payloads: PayloadReader | None = None,
        conditions: Mapping[str, Definition] | None = None,
        first: PrivacySettings | None = None,
    ) -> None:
        self.settings = settings
        self._salt = salt
        self.fingerprint = self._hashed(repr(settings))
        self._payloads, self._knows_rules = payloads or PayloadReader(), payloads is not None
        self._readings_filter, self._unchecked_filter = _tree_of(settings.readings), _tree_of(settings.raw)
        self._never = None if settings.never is None else Never(settings.never, self._payloads)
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
        self._is_only_coarsened = lru_cache(CACHED_PATHS)(lambda at: at in self._coarsened and not self._is_removed(at))
        mappings = [one.mapping for one in self._payloads.meanings if one.mapping]
        # A reading is tested with the copies that its own topic's payload rule makes. A condition may read any topic,
        # so `_hiding` has the copies of all payload rules.
        self._tests = {one: self._tests_with([one] if one else []) for one in (None, *mappings)}
        self._hiding = Hiding(
            never=None if self._never is None else self._never.tree,
            first_never=(first or settings).never,
            is_removed=self._tests_with(mappings)[0],
            coarsened=self._coarsened,
            copies=with_copies(self._coarsened.__contains__, mappings),
            values=with_copies(is_named_by_data, mappings),
            hides_text=bool(settings.without),
            hides_numbers=bool(settings.without or settings.coarsen),
            hides_publisher=self._hides_publisher,
            hides_values=self._hides_values,
        )
        reasons = {name: refusal_of(name, conditions or {}, self._hiding) for name in settings.results}
        self.refusals = {name: reason for name, reason in reasons.items() if reason}
        self._computed: dict[tuple[Definition, ...], Computed | None] = {(): None}
        """A cache of `_computed_by`."""

    def _tests_with(self, mappings: list[ValueMapping]) -> tuple[Callable[[str], bool], Callable[[str], bool]]:
        """Return the tests for the paths of removed and of coarsened values, with the copies that the mappings make."""
        removed = with_copies(self._is_removed, mappings)
        coarsened = with_copies(self._coarsened.__contains__, mappings)
        return (
            lru_cache(CACHED_PATHS)(lambda path: self._is_removed(path) or path in removed),
            lru_cache(CACHED_PATHS)(lambda path: path in self._coarsened or path in coarsened),
        )

    def apply(self, reading: Reading) -> Leaves | Withheld:
        """Return what may leave of a reading, which is changed in place, or the label of the rule that withholds it."""
        if (place := reading.place) is None or not self._has_rules:
            return self._apply(reading)
        raw = dict(reading.attributes)
        verdict = self._apply(reading)
        if place.is_private and isinstance(verdict, Leaves):
            return Withheld("batch")
        if reading.attributes != raw or not (place.index or self._passes_original(place, str(raw.get(TOPIC)))):
            reading.place = None  # the original of its message must not leave
        return verdict

    def keeps_message(self, reading: Reading) -> bool:
        """Return whether `never` withholds a reading. It may say whom the other readings of its message are about."""
        if self._never is None:
            return False
        return bool(self._never.label(Account(reading, self._payloads, knows_rules=self._knows_rules)))

    def _passes_original(self, place: Place, topic: str) -> bool:
        """Return whether a split message could leave unchanged as a whole. It may have more than its readings show."""
        raw = self._payloads.attributes_again(topic, place.payload, place.content_type, "", {})
        whole = Reading(dict(raw), Content(payload=place.payload, content_type=place.content_type))
        is_unchanged = isinstance(self._apply(whole), Leaves) and whole.attributes == raw
        return is_unchanged and whole.content is not None and whole.content.payload == place.payload

    def _apply(self, reading: Reading) -> Leaves | Withheld:
        if reading.publisher.startswith(PUBLISHER_PREFIX):
            return self._apply_to_result(reading)
        if reading.key.startswith(INTERNAL_KEYS) or not RECORD_ATTRIBUTES.isdisjoint(reading.attributes):
            return Withheld("internal")
        if not self._has_rules:
            return Leaves(reading)
        if DERIVED_ATTRIBUTE in reading.attributes:  # Spark has computed it from raw values, and renamed them
            return Withheld("results")
        if reading.is_withdrawal:
            return Withheld("withdrawal")
        account = Account(reading, self._payloads, knows_rules=self._knows_rules)
        if self.settings.readings != ALL:
            included = [evaluate(self._readings_filter, one) for one in account.readings()]
            if is_further_part(reading.attributes) and tests_metrics(self._readings_filter):
                return Withheld("batch")  # the filter may exclude the message for a metric in another part
            if included[0] and has_unlisted(reading.attributes, tree_inputs(self._readings_filter)):
                return Withheld("batch")  # `included` lacks some of its readings
            if not all(included):
                return Withheld("batch" if included[0] else "readings")  # the first entry is for the whole reading
        if self._never is not None and (label := self._never.label(account)):
            return Withheld(label)
        return self._redact(reading, account, NOT_COMPUTED)

    def local_filter(self, interest: NormalForm) -> NormalForm:
        """Return a filter that holds for every raw reading which satisfies `interest` after `apply`.

        Tests of changed values are dropped, because a raw position outside an area may have a cell centre inside it.
        """
        if self.settings.readings == NONE:
            return NOTHING
        if not self._has_rules:
            return interest
        form = tuple(dict.fromkeys(tuple(filter(self._is_unchanged, without_terms(atoms))) for atoms in interest))
        return ((),) if () in form else form

    def _is_unchanged(self, atom: AnyAtom) -> bool:
        """Return whether an atom that holds for what leaves also holds for the raw reading."""
        if isinstance(atom, Kinds) and atom.mask & ABSENT:
            return False
        return not any(
            name in self._coarsened or name in self.settings.set or name in (TOPIC, "value") for name in names_of(atom)
        )

    def _apply_to_result(self, reading: Reading) -> Leaves | Withheld:
        """Turn a condition's result into an ordinary reading. Its input was checked, so `never` may be unknown."""
        name = reading.publisher.removeprefix(PUBLISHER_PREFIX)
        if name not in self.settings.results:
            return Withheld("results")
        if (computed := self._computed_by(reading.computed_by)) is None:
            return Withheld("results" if name in self.refusals else "redefined")
        reading.attributes.pop(SCOPE_ATTRIBUTE, None)
        for one in RESULT_TIMES if self._interval_s else ():
            if one in reading.attributes:
                reading.attributes[one] = interval_start_s(reading.attributes[one], self._interval_s)
        account = Account(reading, self._payloads, knows_rules=self._knows_rules)
        if self._never is not None and self._never.label(account) == "never":
            return Withheld("never")
        # The key's generation is left out, so that a redefined condition replaces its former results.
        reading.key = reading.key and self._hashed(f"{name}/{reading.key.rpartition('/')[2]}")
        return self._redact(reading, account, computed)

    def _computed_by(self, definitions: tuple[Definition, ...]) -> Computed | None:
        """Describe the results of the first definition, or return None if they must stay."""
        if definitions not in self._computed:
            is_refused = refusal_of(definitions[0].name, {one.name: one for one in definitions}, self._hiding)
            self._computed[definitions] = None if is_refused else computed_of(definitions, self._coarsened)
        return self._computed[definitions]

    def _redact(self, reading: Reading, account: Account, computed: Computed) -> Leaves | Withheld:
        """Remove or coarsen private values. `account` finds their copies, and `computed` describes a result."""
        raw, content, meaning = reading.attributes, reading.content, account.meaning
        topic = raw.get(TOPIC)
        # The definition does not show all that a condition uses: `value`, for example, is named by each topic.
        is_removed, is_coarsened = self._tests[meaning.mapping]
        removed = account.named(is_removed, computed.used)
        coarsened = account.named(is_coarsened, computed.used) if self._coarseners else set()
        if removed & computed.used or coarsened & computed.reported:
            return Withheld("derived")
        # `secret` has the names whose exact values must not leave: those that the rules name, and their copies.
        secret = (removed | coarsened) & account.seen.keys()
        secret |= account.copies(secret) - computed.names
        # A side topic such as cmnd/NAME/POWER has its device's name, although it gives no attribute for it.
        names = content.about.names if content and content.about else {}
        implied = [one for name, one in names.items() if name not in raw and is_removed(name)]
        try:
            attributes, masked = self._redact_attributes(raw, account.seen, secret, computed, implied)
        except UndecidedError:
            return Withheld("coarsen")
        # A program may have nested a whole reading, with its EMPTY.
        for name in [name for name in raw if name.endswith(EMPTY) and name.removesuffix(EMPTY)[-1:] in ("", ".")]:
            attributes.pop(name, None)
            parent, empties = name.removesuffix(EMPTY), empties_in({EMPTY: raw[name]})
            public = [one for one in empties if self._may_name(parent + one[0], is_removed)]
            if public and not is_removed(name):
                attributes[name] = empties_text(public)
        # A boolean or a small number may equal a hidden one by chance or be its copy. That cannot be decided, so the
        # reading stays on the site.
        if account.may_copy_any:
            hidden = (account.seen[name] for name in secret if attributes.get(name) != account.seen[name])
            others = attributes.keys() - secret - computed.names - self.settings.set.keys() - {TOPIC}
            if may_repeat(hidden, (attributes[name] for name in others if not name.startswith(STAMPED))):
                return Withheld("copy")
        # A private value may also be in the part of a payload that has given no attributes.
        is_changed = not raw.items() <= attributes.items() or not secret <= raw.keys()
        is_changed |= account.is_blind and self._hides_values
        # A short payload in a line format is also an attribute, whose text still contains the original values.
        if is_changed and type(topic) is str and is_lines(whole := raw.get(meaning.value)):
            attributes = {name: one for name, one in attributes.items() if one != whole}
        is_checked = self._has_rules and (is_changed or not self._may_leave_unchecked(raw))
        if is_checked:
            # JSON inside a string is removed, because no rule has seen its members.
            attributes = {
                name: one for name, one in attributes.items() if type(one) is not str or not is_json_document(one)
            } | self.settings.set
        # The payload leaves only with a topic, and only in a form that reveals no more than the attributes do.
        if content is not None and TOPIC not in attributes:
            content = None
        elif content is not None and is_checked:
            from_payload = {name: one for name, one in raw.items() if name != TOPIC and name not in meaning.attributes}
            if (content := checked_content(content, from_payload, attributes, meaning.value)) is None:
                return Withheld("payload")
        reading.attributes, reading.content = attributes, content
        return self._redact_metadata(reading, topic, masked, is_result=bool(computed.names))

    def _may_name(self, empty: str, is_removed: Callable[[str], bool]) -> bool:
        """Return whether the name of an empty list or object may leave, because its members could."""
        member = f"{empty}.0"
        if is_removed(member) or (self._never is not None and member in self._never.paths):
            return False
        if self._hides_values and {"", "value"} & set(empty.split(".")):  # the topic or a sibling has its real name
            return False
        return self._only is None or member in self._only

    def _redact_metadata(self, reading: Reading, raw_topic: Any, masked: Mask, *, is_result: bool) -> Leaves:
        """Hide what the key, the publisher and the time reveal, after the attributes have been redacted."""
        topic = reading.attributes.get(TOPIC)
        # The replacing key may contain a private value. A key that is the topic follows the masked topic. Another key
        # is hashed, which still lets a later reading replace this one.
        if type(raw_topic) is str and type(topic) is str and reading.key == retained_key(raw_topic):
            reading.key = retained_key(topic)
        elif reading.key and self._hides_values and not is_result:  # a result's key is already hashed
            reading.key = self._hashed(reading.key)
        if self._hides_publisher or masked(reading.publisher) != reading.publisher:
            reading.publisher, reading.instance, reading.sequence = "", 0, 0
        if not self._interval_s:
            return Leaves(reading)
        # The reading is held until its interval ends, or its time of arrival would reveal the exact time.
        reading.time_us -= reading.time_us % self.hold_us
        return Leaves(reading, reading.time_us + self.hold_us)

    def _redact_attributes(
        self, raw: Mapping[str, Any], seen: Mapping[str, Any], secret: set[str], computed: Computed, implied: list[str]
    ) -> tuple[dict[str, Any], Mask]:
        """Return the attributes that leave, and the mask for the values that do not. Raises UndecidedError.

        Args:
            secret: The names in `seen` whose values leave coarsened or not at all.
            implied: The private values that only the topic has.
        """
        if not (secret or implied) and self._only is None:
            return {**raw, **self.settings.set}, _NO_MASK
        paths = paths_of(raw)
        # A secret attribute is kept only if a coarsener is about to replace its value. Its copies are removed.
        attributes = {
            name: value
            for name, value in raw.items()
            if (name not in secret or self._is_only_coarsened(paths[name]))
            and (self._only is None or name in self._only or name in computed.names)
        }
        attributes.pop(WHOLE_LISTS, None)  # it may name a private list, or one that has just lost elements
        if may_lack_elements(raw) and CUT not in attributes and any(map(is_in_list, attributes)):
            attributes[WHOLE_LISTS] = ""  # or `all` would take the rest of a list for the whole
        if MIXED in raw:  # it must not name a private value, and the roles upstream need it for the others
            left = mixed_text(name for name in attributes if name != MIXED)
            attributes[MIXED] = mixed_text(one for one in mixed_names(raw) if one == UNLISTED or is_mixed(one, left))
        for coarsener in self._coarseners:
            coarsened = coarsener.coarsened(attributes, paths)
            if coarsener.is_place:  # two coordinates are never equal by chance, whoever has copied them
                exact = {raw[name] for name, value in coarsened.items() if value != raw[name] and raw[name] % 1}
                attributes = {
                    name: one
                    for name, one in attributes.items()
                    if name in coarsened or (number_if_obvious(one) if type(one) is str else one) not in exact
                }
            attributes |= coarsened
        leaving = attributes | self.settings.set
        # The values that do not leave unchanged are also masked where they are part of a text: in the keys of a
        # condition's result, and in the topic.
        masked = Mask([seen[name] for name in secret if leaving.get(name) != seen[name]] + implied)
        levels = f"/{raw.get(TOPIC, '')}/"
        for name, value in attributes.items():
            if type(value) is str and name in computed.keys:
                leaving[name] = ", ".join(map(masked, value.split(", ")))
            elif type(value) is str and f"/{value}/" in levels:  # the topic, its captured levels, and their copies
                leaving[name] = masked(value)
        # `set` is applied again, because the masking may have overwritten one of its values.
        return leaving | self.settings.set, masked

    def _may_leave_unchecked(self, raw: Mapping[str, Any]) -> bool:
        return self.settings.raw != NONE and bool(evaluate(self._unchecked_filter, raw))

    def _is_removed(self, path: str) -> bool:
        return path in self._without or f".{path}".endswith(self._set_suffixes) or path.startswith(HIDDEN)

    def _hashed(self, key: str) -> str:
        return hmac.digest(self._salt, key.encode(), "sha256")[:KEY_BYTES].hex()


def _tree_of(text: str) -> Tree:
    return EVERYTHING if text == ALL else Not(EVERYTHING) if text == NONE else parse(text).tree
