"""Runs Mosquitto's packet sequence tests against an MQTT broker, checking replies and disconnects.

A file holds groups of tests; a test inherits `ver`, `connect` and `expect_disconnect` from its group. A packet is text:

    82 r6 m1234 s1 'p' 01       hex; r and v: a variable-size length; H, k, m and s: 16 bits; L: 32 bits; i: 8 bits

Packets must match byte for byte, except that only the flags and reason code of CONNACK and the reason code of
DISCONNECT are compared. A PUBLISH that the test expects later may arrive before an acknowledgement.
"""

import json
import re
import socket
import struct
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

FOLDER = "test/broker/data"
LIMIT_S = 60.0
"""How long a test may take."""
ANSWER_S = 2.0
"""The timeout for one reply or an expected disconnect."""
CONNACK, DISCONNECT = 0x20, 0xE0
PUBLISH = 3
"""The PUBLISH packet type, stored in the high four bits of the first byte."""
PING, PONG = b"\xc0\x00", b"\xd0\x00"
BITS_16, TOKEN = "Hkms", re.compile(r"'[^']*'|\S+")


@dataclass
class Sequence:
    """One test. If `connects`, it starts with an implicit CONNECT. If `ends`, the broker must disconnect at the end."""

    name: str
    version: int
    connects: bool
    ends: bool
    steps: list[dict[str, Any]] = field(repr=False)

    def __str__(self) -> str:
        return self.name


class Failed(Exception):
    """The broker's behaviour differed from what the test expects."""


def read(folder: Path) -> Iterator[Sequence]:
    """Yield all tests of a checkout of Mosquitto."""
    for path in sorted((folder / FOLDER).glob("*.json")):
        for group in json.loads(path.read_text()):
            if group.get("disable"):
                continue
            for test in group["tests"]:
                known = {"ver": 4, "connect": True, "expect_disconnect": True} | group | test
                name = f"{path.stem}: {group['group']} {test['name']}"
                yield Sequence(name, known["ver"], known["connect"], known["expect_disconnect"], test["msgs"])


def packet(text: str) -> bytes:
    """Encode a packet written in the notation of the module docstring."""
    out = b""
    for part in TOKEN.findall(text):
        kind, rest = part[0], part[1:]
        if kind == "'":
            out += rest[:-1].encode()
        elif kind == "i":
            out += bytes([int(rest)])
        elif kind in BITS_16:
            out += struct.pack(">H", int(rest))
        elif kind == "L":
            out += struct.pack(">L", int(rest))
        elif kind in "vr":
            out += length(int(rest))
        else:
            out += bytes.fromhex(part)
    return out


def length(number: int) -> bytes:
    """Encode an MQTT variable byte integer, allowing values above the protocol's maximum."""
    out = b""
    while True:
        number, low = divmod(number, 128)
        out += bytes([low | (0x80 if number else 0)])
        if not number:
            return out


def framed(kind: int, body: bytes) -> bytes:
    return bytes([kind]) + length(len(body)) + body


def text(value: str) -> bytes:
    data = value.encode()
    return struct.pack(">H", len(data)) + data


def login(client: str, version: int) -> bytes:
    """Return a CONNECT with a clean session; in version 5 with a Receive Maximum of 20."""
    properties = {5: bytes([3, 0x21, 0, 20])}.get(version, b"")
    name = "MQIsdp" if version == 3 else "MQTT"
    return framed(0x10, text(name) + bytes([version, 2, 0, 60]) + properties + text(client))


class Line:
    """A connection to the broker on which every wait has a timeout.

    `publishes` lists the expected PUBLISH packets, which may arrive ahead of their turn.
    """

    def __init__(self, address: tuple[str, int], deadline: float, publishes: Iterable[bytes] = ()) -> None:
        self._deadline = deadline
        self._publishes = list(publishes)
        self._early: list[bytes] = []
        self._socket = socket.create_connection(address, LIMIT_S)

    def __enter__(self) -> Line:
        return self

    def __exit__(self, *error: object) -> None:
        self._socket.close()

    def send(self, data: bytes) -> None:
        try:
            self._socket.sendall(data)
        except OSError as error:
            raise Failed(f"the connection has ended before {data[:16].hex()} was sent") from error

    def _take(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            self._socket.settimeout(max(0.01, min(ANSWER_S, self._deadline - time.monotonic())))
            try:
                more = self._socket.recv(count - len(data))
            except ConnectionError:
                more = b""
            if not more:
                return data
            data += more
        return data

    def packet(self) -> bytes:
        """Return the next packet; b"" if the connection has ended."""
        head = self._take(2)
        while len(head) > 1 and head[-1] & 0x80 and len(head) < 5:
            head += self._take(1)
        size = sum((byte & 0x7F) << 7 * place for place, byte in enumerate(head[1:]))
        return head + self._take(size)

    def expect(self, expected: bytes, what: str = "") -> None:
        """Raise Failed unless this packet comes next."""
        is_publish = expected in self._publishes
        if is_publish:
            self._publishes.remove(expected)
            if expected in self._early:
                self._early.remove(expected)
                return
        try:
            came = self.packet()
            while not is_publish and came in self._publishes and came not in self._early:
                self._early.append(came)
                came = self.packet()
        except TimeoutError as error:
            raise Failed(f"nothing came in place of {what or expected.hex()}") from error
        if came != expected and _meaning(came) != _meaning(expected):
            raise Failed(f"{came[:40].hex() or 'the end'} came in place of {expected[:40].hex()} {what}".rstrip())

    def log_in(self, client: str, version: int) -> None:
        """Raise Failed if the broker refuses a login."""
        self.send(login(client, version))
        self.expect(bytes([CONNACK, 2, 0, 0]), "a login that is accepted")

    def expect_end(self) -> None:
        """Raise Failed unless the broker closes the connection, optionally after DISCONNECT or a refusing CONNACK."""
        try:
            came = self.packet()
            if came[:1] == bytes([DISCONNECT]) or (came[:1] == bytes([CONNACK]) and came[3:4] != b"\0"):
                came = self.packet()
        except TimeoutError as error:
            raise Failed("the connection stays open") from error
        if came:
            raise Failed(f"{came[:40].hex()} came in place of the end")


def _meaning(data: bytes) -> bytes:
    """Strip the broker-specific parts from CONNACK and DISCONNECT. Return other packets unchanged."""
    if data[:1] == bytes([CONNACK]):
        return data[:1] + data[2:4]
    if data[:1] == bytes([DISCONNECT]):
        return data[:1] + (data[2:3] or b"\0")
    return data


def publish(address: tuple[str, int], deadline: float, step: dict[str, Any]) -> None:
    """Publish on a separate connection, and wait until the broker has received the message."""
    qos = step["qos"]
    with Line(address, deadline) as line:
        line.log_in("helper", 4)
        number = b"\0\1" if qos else b""
        head = 0x30 | qos << 1 | bool(step.get("retain"))
        line.send(framed(head, text(step["topic"]) + number + step["payload"].encode()))
        if qos == 1:
            line.expect(b"\x40\2\0\1", "PUBACK")
        elif qos == 2:
            line.expect(b"\x50\2\0\1", "PUBREC")
            line.send(b"\x62\2\0\1")
            line.expect(b"\x70\2\0\1", "PUBCOMP")
        line.send(b"\xe0\0")


def run(address: tuple[str, int], sequence: Sequence) -> str:
    """Return why the broker fails a test, "" if it passes."""
    deadline = time.monotonic() + LIMIT_S
    try:
        expected = [packet(step["payload"]) for step in sequence.steps if step["type"] == "recv"]
        with Line(address, deadline, [one for one in expected if one[:1] and one[0] >> 4 == PUBLISH]) as line:
            if sequence.connects:
                line.log_in(sequence.name, sequence.version)
            for step in sequence.steps:
                if step["type"] == "send":
                    line.send(packet(step["payload"]))
                elif step["type"] == "recv":
                    line.expect(packet(step["payload"]), step.get("comment", ""))
                elif step["type"] == "external_publish":
                    publish(address, deadline, step)
                else:
                    return f"unknown step {step['type']}"
            if sequence.ends:
                line.expect_end()
            else:
                line.send(PING)
                line.expect(PONG, "an answer to PINGREQ")
    except (Failed, OSError) as error:
        return str(error) or type(error).__name__
    return ""
