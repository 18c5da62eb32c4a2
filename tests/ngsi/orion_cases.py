"""Reads a functional test case of Orion: a shell script, followed by its expected output.

The script is parsed and never executed. A case that uses more of the shell than variables and the few commands in
`COMMANDS` is reported as unreadable.
"""

import re
from typing import NamedTuple

LISTENER_PORT = 9997
"""The port that the cases give for notifications. The runner redirects them, and never connects to it."""
COMMANDS = ("echo", "orionCurl", "sleep", "valgrindSleep", "accumulatorDump", "accumulatorCount", "accumulatorReset")
LOCATION = "$(location)"
"""Stands for the pipeline with which the cases extract an id from the Location header."""

_LEFT_OUT = re.compile("crash|killer|fuzz|hardening|qc_|secur|inject|overflow|leak|auth|https|cors|protection", re.I)
_LEFT_OUT_TEXT = re.compile("crash|segfault|fuzz|injection|vulnerab|attack", re.I)
_SECTIONS = re.compile(r"--SHELL-INIT--\n(.*?)--SHELL--\s*?\n(.*?)\n--(?:REG)?EXPECT--\s*?\n(.*?)--TEARDOWN--", re.S)
_LOCATION = re.compile(
    r'\$\(echo "\$_responseHeaders" \| grep Location \| awk -F/ \'\{ print \$4 \}\' \| tr -d "\\r\\n"\)'
)
_PIECE = r"""'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s'"\\]"""
_TOKEN = re.compile(rf"(\n)|[ \t]+|\\\n|#[^\n]*|((?:{_PIECE})+)", re.S)
_VARIABLE = re.compile(r"\\([\\\"$])|\$\{(\w+)\}|\$(\w+)")
_HARMLESS_OPTIONS = {"-multiservice", "-noCache", "--cache", "-subCacheIval", "--pretty-print"}
_START = re.compile(r"HTTP/1\.1 \d{3}|[A-Z]+ http://")
_TYPES = {"json": "application/json", "xml": "application/xml", "text": "text/plain", "any": "*/*", "EMPTY": ""}
_HEADERS = {
    "--servicePath": "Fiware-ServicePath",
    "--tenant": "Fiware-Service",
    "--correlator": "Fiware-Correlator",
    "--xauthToken": "X-Auth-Token",
}


class Unreadable(Exception):
    """The case needs something other than NGSI-v2 requests to one broker, and one HTTP endpoint."""


class Message(NamedTuple):
    """An expected response or notification. Its lines may contain REGEX(...)."""

    first_line: str
    headers: dict[str, str]
    body: list[str]


def is_left_out(name, text):
    """Return whether the case is about crashes, fuzzing or security."""
    return bool(_LEFT_OUT.search(name) or _LEFT_OUT_TEXT.search(text))


class Case:
    """The commands of a case, with their words unexpanded, and a cursor in its expected output."""

    def __init__(self, text):
        if (sections := _SECTIONS.search(text)) is None:
            raise Unreadable("another file format")
        setup, script, expected = sections.groups()
        for name, *words in _commands(setup):
            options = {word for word in words if word.startswith("-")}
            if name not in ("dbInit", "brokerStart", "accumulatorStart") or options - _HARMLESS_OPTIONS:
                raise Unreadable("Orion's options, MQTT or Kafka")
            if name == "brokerStart" and words[:1] != ["CB"]:
                raise Unreadable("several brokers")
        self.has_endpoint = "accumulatorStart" in setup
        self.commands = list(_commands(_LOCATION.sub(f"'{LOCATION}'", script)))
        for words in self.commands:
            is_assignment = len(words) == 1 and re.match(r"\w+=", words[0])
            unquoted = re.sub(r"""'[^']*'|"(?:\\.|[^"\\])*"|\\.""", "", " ".join(words), flags=re.S)
            if not (is_assignment or words[0] in COMMANDS) or re.search("[|<>`(]", unquoted) or '"$(' in words[0]:
                raise Unreadable("other shell commands")
            if words[0] == "orionCurl" and not re.search(r" --url ['\"]?/v2", " ".join(words)):
                raise Unreadable("routes outside /v2")
        self.variables = {"LISTENER_PORT": str(LISTENER_PORT), "CB_PORT": "9999"}
        self._echoed = {self.expand(" ".join(words[1:])).strip() for words in self.commands if words[0] == "echo"}
        self._lines = [line.strip() for line in expected.split("\n") if line.strip() and not line.startswith("#SORT")]

    def expand(self, word):
        """Remove the quotes of a word, and replace its variables."""

        def variables(text):
            return _VARIABLE.sub(lambda found: found[1] or self.variables.get(found[2] or found[3], ""), text)

        def piece(found):
            text = found[0]
            return {"'": text[1:-1], '"': variables(text[1:-1]), "\\": text[1:]}.get(text[0], variables(text))

        return re.sub(_PIECE + "+", piece, word, flags=re.S)

    def skip_echo(self, text):
        if self._lines and text.strip() and fits(self._lines[0], text.strip()):
            del self._lines[0]

    def next_line(self):
        return self._lines.pop(0) if self._lines else ""

    def next_response(self):
        while self._lines and not self._lines[0].startswith("HTTP/1.1 "):
            del self._lines[0]
        if not self._lines:
            raise Unreadable("a request without an expected response")
        return self._message()

    def next_notifications(self):
        found = []
        while self._lines and re.match("[A-Z]+ http://", self._lines[0]):
            found.append(self._message())
        return found

    def _message(self):
        lines, headers, body = self._lines, {}, []
        first_line = lines.pop(0)
        while lines and (header := re.fullmatch(r"([A-Za-z][\w-]*): ?(.*)", lines[0])):
            headers[header[1].lower()] = header[2]
            del lines[0]
        if first_line.startswith("HTTP"):
            while headers.get("content-length", "0") != "0" and lines and not self._ends_body(lines[0]):
                body.append(lines.pop(0))
                if body[0] not in "[{" or _depth(body) == 0:
                    break
        else:
            while lines and not (line := lines.pop(0)).endswith("=" * 30):
                body.append(line)
            body += filter(None, [line.rstrip("=")])
        return Message(first_line, headers, body)

    def _ends_body(self, line):
        return line in self._echoed or _START.match(line)


def request_of(words):
    """Return the method, path, headers and body of an `orionCurl` command with these expanded arguments."""
    method, path, query, body, headers = "", "", "", "", {"Accept": "application/json"}
    while words:
        option = words.pop(0)
        if option in ("--noPayloadCheck", "-g"):
            continue
        value = words.pop(0) if words else ""
        if option == "--url":
            path = re.sub(r"\\([][$\"])", r"\1", value)  # the escapes for a second shell, and for curl
        elif option == "--urlParams":
            query = f"?{value}"
        elif option == "-X":
            method = value
        elif option == "--payload":
            body = " ".join(value.split())  # as the shell's `echo` writes it
        elif option in ("--in", "--out"):
            headers["Content-Type" if option == "--in" else "Accept"] = _TYPES.get(value, value)
        elif option in ("-H", "--header"):
            name, _, text = value.partition(":")
            headers[name] = text.strip()
        elif option in _HEADERS:
            headers[_HEADERS[option]] = value
        elif option != "--payloadCheck":
            raise Unreadable("other options of curl")
    if body:
        headers.setdefault("Content-Type", "application/json")
    return method or ("POST" if body else "GET"), (path + query).partition("#")[0], headers, body.encode()


def fits(expected, actual):
    """Return whether a line equals an expected one, in which REGEX(...) encloses a regular expression."""
    if expected == actual or "REGEX(" not in expected:
        return expected == actual
    pieces = re.split(r"REGEX\(((?:\\.|[^()\\]|\((?:\\.|[^()\\])*\))*)\)", expected)
    return re.fullmatch("".join(f"(?:{one})" if at % 2 else re.escape(one) for at, one in enumerate(pieces)), actual)


def _depth(lines):
    return sum(line[-1] in "[{" for line in lines) - sum(line[0] in "]}" for line in lines)


def _commands(script):
    words, at = [], 0
    while at < len(script):
        if (token := _TOKEN.match(script, at)) is None:
            raise Unreadable("other shell commands")
        at = token.end()
        if token[2]:
            words.append(token[2])
        if words and (token[1] or at == len(script)):
            yield words
            words = []
