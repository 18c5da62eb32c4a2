"""Decodes the InfluxDB line protocol: `measurement,tag=text field=1.5,other=2i 1772359200000000000`.

The available parsers reject a whole line for one bad field such as `nan`, and drop duplicate keys, which a role's
permission must see. The grammar is small enough for a few regular expressions.
"""

import re
from typing import Any, Final

from cluster.helpers.timestamps import seconds_at
from cluster.payloads.decoded import BROKEN, DecodedReadings, Measured, Pairs, check_count
from cluster.payloads.text import number_of

_STRING: Final = r'"(?:[^"\\]|\\[\s\S])*"'
_FIELD: Final = rf'(?:[^\s,="\\]|\\.)+=(?:{_STRING}|[^\s,"\\]*)'
_WRITTEN = re.compile(rf'^(?:[ \t]*(?!#)(?:[^\s"\\]|\\.)+ +{_FIELD}(?:,{_FIELD})*(?: +[^\s"]+)?[ \t\r]*$|.+)', re.M)
"""A line, which continues after a line break in a string only if it is well formed. A truncated line therefore does not
swallow the next ones, and the search takes linear time."""
_LINE = re.compile(rf'((?:[^ ,\\]|\\.)+)((?:,(?:[^ \\]|\\.)*)?) +((?:[^ "\\]|\\.|{_STRING})+)(?: +(\S+))?')
"""Captures a line's measurement, tags, fields and timestamp."""
_PAIR = re.compile(rf"((?:[^,=\\]|\\.)*)(?:=({_STRING}(?=,|$)|(?:[^,\\]|\\.)*))?,?")
_START = re.compile(r"(?:#.*\n\s*)*(?:[^\s,=\\]|\\.)+(?:,(?:[^\s\\]|\\.)+)? (?:[^\s=\\]|\\.)+=")
_ESCAPED_IN_NAME = re.compile(r"\\([ ,=\\])")
_ESCAPED_IN_STRING = re.compile(r'\\(["\\])')
_BOOLEANS: Final = {
    word: word[0] in "tT" for word in ("t", "T", "true", "True", "TRUE", "f", "F", "false", "False", "FALSE")
}


def looks_like_lines(text: str) -> bool:
    """Return whether the text starts with a measurement and a field name."""
    return "=" in text and _START.match(text, 0, 4096) is not None


def decode_lines(text: str) -> DecodedReadings:
    """Decode each line into a reading. The tags are its source. Raises TooLargeError."""
    check_count(text.count("\n") + text.count(","))
    readings, skipped, copies = [], 0, set()
    may_break_in_string = '"' in text and "\n" in text.rstrip()
    for written in _WRITTEN.findall(text) if may_break_in_string else text.split("\n"):
        if not (line := written.strip()) or line[0] == "#":
            continue
        found = _LINE.fullmatch(line)
        if found is None or "=" not in found[3]:  # the line is malformed, or has no field
            skipped += 1
            continue
        raw_measurement, raw_tags, raw_fields, timestamp = found.groups()
        measurement = _unescaped(raw_measurement)
        fields = [(name, _field(value)) for name, value in _pairs(raw_fields)]
        # Many senders write `temperature value=21.5`, where only the measurement names the quantity.
        if copied := [(measurement, value) for name, value in fields if name == "value"]:
            fields += copied
            copies.add(("value", measurement))
        tags: Pairs = [(name, _unescaped(value)) for name, value in _pairs(raw_tags)]
        time_s = seconds_at(number_of(timestamp)) if timestamp else None
        readings.append(Measured([("measurement", measurement), *fields], tags, time_s))
    return DecodedReadings(readings, skipped, frozenset(copies), broken=skipped)


def _pairs(text: str) -> list[tuple[str, str]]:
    return [(_unescaped(name), value) for name, value in _PAIR.findall(text) if name]


def _unescaped(text: str) -> str:
    return _ESCAPED_IN_NAME.sub(r"\1", text) if "\\" in text else text


def _field(text: str) -> Any:
    if len(text) > 1 and text[0] == text[-1] == '"':
        return _ESCAPED_IN_STRING.sub(r"\1", text[1:-1])
    if text in _BOOLEANS:
        return _BOOLEANS[text]
    number = number_of(text[:-1] if text.endswith(("i", "u")) else text)
    return BROKEN if number is None else number
