"""Counts and reports what filters cannot see of payloads, and keeps a sample for each of the latest topics.

Recording a sample is cheap. The search for a setting that would read it runs only when an operator asks.
"""

import json
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from cluster.payloads.decoded import UndecodableError
from cluster.payloads.formats import DECODERS, JSON_ERRORS, OPAQUE, decode_strict_json, detect
from cluster.payloads.positions import UNUSABLE
from cluster.payloads.rules import AUTO, TopicMeaning
from cluster.payloads.sparkplug import SparkplugDecoder

TOPICS_KEPT: Final = 20
KEPT_BYTES: Final = 8192
"""A longer payload is truncated, and no format is suggested for it."""
SAMPLE_CHARACTERS: Final = 200
TOPICS_LOGGED: Final = 1000
"""Maximum number of topics for which each kind of loss is logged."""

NO_ROOT: Final = "has no values at the rule's root"
NO_VALUES: Final = "has no value that can be an attribute"
TOO_LARGE: Final = "leaves no space for its attributes in a publication"
UNKNOWN_ALIASES: Final = "has only aliases that no birth message has declared; the edge node must send its births again"
_COMPRESSED: Final = (b"\x1f\x8b", b"\x78\x01", b"\x78\x9c", b"\x78\xda", b"\x28\xb5\x2f\xfd")
"""The first bytes of gzip, zlib and Zstandard data."""


@dataclass(slots=True)
class _Sample:
    client_id: str
    start: bytes  # the payload's first KEPT_BYTES
    size_bytes: int
    problem: str
    meaning: TopicMeaning
    count: int  # the number of unread payloads on this topic


class DecodingLosses:
    """Counts the payloads and values that could not be converted to attributes."""

    def __init__(self) -> None:
        self.unread = 0
        """The number of non-empty payloads that yielded no attribute."""
        self.skipped = 0
        """The number of values that did not become attributes: broken, beyond a limit, wrongly named or no position."""
        self._samples: dict[str, _Sample] = {}
        """By topic, least recent first."""
        self._incomplete: dict[tuple[str, str], tuple[str, str, int]] = {}
        """The latest (client id, problem, count) of payloads that were read in part, by topic and kind of loss."""
        self.latest = ""
        """The problem of the latest such payload."""
        self.whole = ""
        """The publisher's warning about the latest payload that was too large to be split or decoded."""
        self.notices: list[str] = []
        """The lines that wait for the log."""
        self._logged: defaultdict[str, set[int]] = defaultdict(set)
        """The hashes of the topics that have been logged, by kind of loss."""

    def record(self, topic: str, payload: bytes, client_id: str, meaning: TopicMeaning, problem: str) -> None:
        """Count an unread payload. `problem` completes the sentence "The payload ..."."""
        self.unread += 1
        earlier = self._samples.pop(topic, None)
        count = 1 if earlier is None else earlier.count + 1
        self._samples[topic] = _Sample(client_id, payload[:KEPT_BYTES], len(payload), problem, meaning, count)
        if len(self._samples) > TOPICS_KEPT:
            del self._samples[next(iter(self._samples))]
        if problem != OPAQUE:  # that is ordinary MQTT, unless a sink needs the values, which then logs it
            self._log("aliases" if problem == UNKNOWN_ALIASES else "unread", topic, f"{problem}; filters see no values")

    def record_skipped(self, topic: str, client_id: str, count: int, skips: list[tuple[str, str]]) -> None:
        """Count a payload's skipped values. `skips` has the name and the reason for the first of them."""
        self.skipped += count
        others = [one for one in skips if not one[1].startswith(UNUSABLE)]
        if position := next((reason for _, reason in skips if reason.startswith(UNUSABLE)), ""):
            self._record_incomplete("position", topic, client_id, f"has {position}")
        if not others:
            return
        name, reason = others[0]
        first = f"{name[:SAMPLE_CHARACTERS]!a} is {reason}" if name else f"they are {reason}"
        problem = f"has values that were skipped ({count:,}): {first}"
        self._record_incomplete("skipped", topic, client_id, problem)

    def record_whole(self, topic: str, client_id: str, reason: str) -> None:
        """Record a payload that is too large to be split. `reason` completes the sentence "The payload ..."."""
        problem = (
            f"{reason}, so it is delivered whole: filters, rules and tables see only its newest reading, "
            "and a role must permit all of them; send it in several messages"
        )
        self.whole = f"the payload {problem}"
        self._record_incomplete("whole", topic, client_id, problem)

    def _record_incomplete(self, kind: str, topic: str, client_id: str, problem: str) -> None:
        key, self.latest = (topic[:SAMPLE_CHARACTERS], kind), problem
        self._incomplete[key] = client_id, problem, self._incomplete.pop(key, ("", "", 0))[2] + 1
        if len(self._incomplete) > TOPICS_KEPT:
            del self._incomplete[next(iter(self._incomplete))]
        self._log(kind, topic, problem)

    def _log(self, kind: str, topic: str, problem: str) -> None:
        logged = self._logged[kind]
        if len(logged) < TOPICS_LOGGED and hash(topic) not in logged:
            logged.add(hash(topic))
            last = "; further topics with this problem are shown only in the console" * (len(logged) == TOPICS_LOGGED)
            self.notices.append(f"topic {topic[:SAMPLE_CHARACTERS]!r}: a payload {problem}{last}")

    def take_notices(self) -> list[str]:
        """Remove and return the lines for the log. There is one for each topic and kind of loss."""
        notices, self.notices = self.notices, []
        return notices

    def gauges(self) -> dict[str, int]:
        return {"payloads_unread": self.unread, "payload_values_skipped": self.skipped}

    def report(self) -> dict[str, Any]:
        """Return this connection point's counters and samples, for `Admin.payloads`."""
        incomplete = [
            {"topic": topic, "client_id": client_id, "count": count, "problem": problem}
            for (topic, _), (client_id, problem, count) in reversed(self._incomplete.items())
        ]
        counts = {"unread": self.unread, "skipped_values": self.skipped}
        return {**counts, "samples": self.samples(), "incomplete": incomplete}

    def samples(self) -> list[dict[str, Any]]:
        """Describe the latest unread payload of each topic, newest first."""
        return [
            {
                "topic": topic[:SAMPLE_CHARACTERS],
                "client_id": one.client_id,
                "count": one.count,
                "bytes": one.size_bytes,
                "sample": _printable(one.start),
                "problem": "is compressed" if one.start.startswith(_COMPRESSED) else one.problem,
                "setting": _setting(topic, one),
            }
            for topic, one in reversed(self._samples.items())
        ]


def _printable(payload: bytes) -> str:
    """Return the start of a payload as one line: text with escapes, or hexadecimal if it is binary."""
    start = payload[:SAMPLE_CHARACTERS]
    text = start.decode(errors="replace")
    unprintable = sum(one == "\ufffd" or not (one.isprintable() or one.isspace()) for one in text)
    if 5 * unprintable > len(text):
        start = start[: SAMPLE_CHARACTERS // 3]
        text = start.hex(" ")
    shown = "".join(one if one.isprintable() else one.encode("unicode_escape").decode() for one in text)
    return shown + "…" * (len(payload) > len(start))


def _setting(topic: str, sample: _Sample) -> str | None:
    """Return an entry for `mqtt.payloads` that would read a sample, or None if there is none."""
    if sample.size_bytes > len(sample.start) or len(topic) > SAMPLE_CHARACTERS:
        return None
    levels = ("+" if set(level) & set("{}") else level for level in topic.split("/"))
    entry = f"topic: {json.dumps('/'.join(levels), ensure_ascii=False)}"
    meaning = sample.meaning
    if sample.problem == NO_ROOT or (sample.problem == NO_VALUES and not meaning.lists):
        return f"{{{entry}}}" if meaning.format == AUTO else f"{{{entry}, format: {meaning.format}}}"
    if sample.problem in (UNKNOWN_ALIASES, TOO_LARGE) or (sample.problem == NO_VALUES and meaning.format == AUTO):
        return None
    name = format_that_reads(sample.start)
    return None if name in (None, meaning.format) else f"{{{entry}, format: {name}}}"


def format_that_reads(payload: bytes) -> str | None:
    """Return the name of a format that decodes the payload, AUTO for a short text, or None."""
    with suppress(*JSON_ERRORS):
        decode_strict_json(payload)
        return "json"
    with suppress(UndecodableError):
        name, _ = detect(payload)
        return AUTO if name == "text" else name
    with suppress(UndecodableError):
        batch = SparkplugDecoder().decode("", payload, None)
        if batch.readings or batch.skipped:
            return "sparkplug"
    for name in ("cbor", "msgpack"):
        with suppress(UndecodableError):
            if type(DECODERS[name](payload)) in (dict, list, str, int, float, bool):
                return name
    return None
