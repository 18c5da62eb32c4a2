"""Reads and writes the data types of MQTT packets (section 1.5 of the standard).

Each read function takes the bytes, the field's offset and the end of the enclosing packet or block. It returns the
value and the next offset, and raises ViolationError if the field is malformed or truncated. Strings (UTF-8) and binary
data start with their length in two bytes.
"""

import re

from cluster.mqtt.reasons import Reason, ViolationError, malformed
from cluster.wire.content import NOT_IN_TEXT

VARIABLE_MAX = 268_435_455
LENGTH_MAX = 65_535

_FORBIDDEN = re.compile(f"[{NOT_IN_TEXT}]")


def read_byte(data: bytes, at: int, stop: int) -> tuple[int, int]:
    if at >= stop:
        raise malformed("a packet ends within a field")
    return data[at], at + 1


def read_two(data: bytes, at: int, stop: int) -> tuple[int, int]:
    if at + 2 > stop:
        raise malformed("a packet ends within a field")
    return data[at] << 8 | data[at + 1], at + 2


def read_four(data: bytes, at: int, stop: int) -> tuple[int, int]:
    if at + 4 > stop:
        raise malformed("a packet ends within a field")
    return int.from_bytes(data[at : at + 4], "big"), at + 4


def read_variable(data: bytes, at: int, stop: int) -> tuple[int, int]:
    """Read a variable byte integer, which must use the shortest encoding [1.5.5-1]."""
    value = 0
    for place in range(4):
        if at >= stop:
            raise malformed("a packet ends within a field")
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << 7 * place
        if byte < 0x80:
            if byte == 0 and place:
                raise malformed("a variable byte integer is longer than it has to be")
            return value, at
    raise malformed("a variable byte integer has more than four bytes")


def read_binary(data: bytes, at: int, stop: int) -> tuple[bytes, int]:
    size, at = read_two(data, at, stop)
    if at + size > stop:
        raise malformed("a packet ends within a field")
    return data[at : at + size], at + size


def read_string(data: bytes, at: int, stop: int) -> tuple[str, int]:
    begin = at + 2  # `read_binary` inlined, since a SUBSCRIBE may have 100,000 strings
    if begin > stop or (end := begin + (data[at] << 8 | data[at + 1])) > stop:
        raise malformed("a packet ends within a field")
    return text_of(data[begin:end]), end


def read_pair(data: bytes, at: int, stop: int) -> tuple[tuple[str, str], int]:
    """Read a pair of strings: a name and a value."""
    name, at = read_string(data, at, stop)
    value, at = read_string(data, at, stop)
    return (name, value), at


def text_of(value: bytes) -> str:
    """Decode a UTF-8 string. Raises ViolationError if it is invalid or contains a forbidden character."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        raise malformed("a string is not valid UTF-8") from None
    if not text.isprintable() and _FORBIDDEN.search(text):
        raise malformed("a string holds a control character, or a code point that is no character")
    return text


def write_byte(value: int) -> bytes:
    return value.to_bytes(1, "big")


def write_two(value: int) -> bytes:
    return value.to_bytes(2, "big")


def write_four(value: int) -> bytes:
    return value.to_bytes(4, "big")


def write_variable(value: int) -> bytes:
    if value < 0x80:
        return value.to_bytes(1, "big")
    assert value <= VARIABLE_MAX, value
    written = bytearray()
    while value >= 0x80:
        written.append(value & 0x7F | 0x80)
        value >>= 7
    written.append(value)
    return bytes(written)


def write_binary(value: bytes) -> bytes:
    if len(value) > LENGTH_MAX:
        raise ViolationError(Reason.PACKET_TOO_LARGE, f"a field of {len(value)} bytes; MQTT carries {LENGTH_MAX}")
    return len(value).to_bytes(2, "big") + value


def write_string(value: str) -> bytes:
    return write_binary(value.encode())


def write_pair(value: tuple[str, str]) -> bytes:
    return write_string(value[0]) + write_string(value[1])
