"""Validates and parses msgpack publications in one compiled pass.

Each attribute becomes an entry of four words, so that later steps need not parse msgpack:

    word 0   hash of the name
    word 1   offset of the name in the payload | length << 32 | kind << 48
    word 2   the value: 0 or 1; the bits of an integer (unsigned if its kind is WHOLE) or of a double;
             a string's offset | length << 32
    word 3   derived from the value: the hash of a string, or for a number the nearest double's bits

The hash has a fixed seed. Lookups also compare the bytes, so collisions only cost time.
"""

from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.entries import (
    ACCEPTED,
    BOOLEAN,
    DOUBLE,
    ENTRY_BYTES,
    ENTRY_DERIVED,
    ENTRY_NAME,
    ENTRY_VALUE,
    NAME_EMPTY,
    NAME_NOT_STRING,
    NAME_NOT_UTF8,
    NAME_TOO_LONG,
    NEGATIVE,
    NIL,
    NOT_A_MAP,
    STRING_NOT_UTF8,
    STRING_TOO_LONG,
    TEXT,
    TOO_MANY_ATTRIBUTES,
    TRAILING,
    TRUNCATED,
    VALUE_BINARY,
    VALUE_INVALID,
    VALUE_NESTED,
    VALUE_NOT_FINITE,
    WHOLE,
)
from cluster.index.kernel.machine import (
    bits_of,
    float_from_bits32,
    fold_multiply,
    load8,
    load32,
    load64,
    store64,
    swap16,
    swap32,
    swap64,
    unsigned_to_double,
)

_SEED = 0x2D358DCCAA6C78A5
_STEP = 0x4BE98134A5976FD3
_NON_ASCII = -0x7F7F7F7F7F7F7F80  # 0x80 in each byte
_EXPONENT = 0x7FF0000000000000  # the exponent bits of a double

# Field offsets in the header of a parsed batch.
W_SIZE, W_COUNT, WALK_BYTES = 0, 8, 16
_ATTRIBUTES_MAX, _NAME_BYTES_MAX, _STRING_BYTES_MAX = 0, 8, 16  # field offsets in `BatchLimits.packed`
_NOT_A_STRING, _CUT_OFF = -1, -2  # the errors of `string_header`


@compiled
def tail_word(address: int, length: int, end: int) -> int:
    """Return the last `length` (1 to 7) bytes at the address as a word; reads nothing at or past `end`."""
    if address + 8 <= end:
        return load64(address) & ((1 << (8 * length)) - 1)
    word = 0
    for index in range(length):
        word |= load8(address + index) << (8 * index)
    return word


@compiled
def hash_bytes(address: int, length: int, end: int) -> int:
    """Return the hash of `length` bytes; memory is readable up to `end`."""
    state = _SEED ^ length
    stop = address + length
    while address + 8 <= stop:
        state = fold_multiply(state ^ load64(address), _STEP)
        address += 8
    if address < stop:
        state = fold_multiply(state ^ tail_word(address, stop - address, end), _STEP)
    return fold_multiply(state ^ _STEP, _SEED)


@compiled
def is_utf8(address: int, length: int, end: int) -> bool:
    """Return whether the bytes are strict UTF-8: shortest forms, no surrogates, up to U+10FFFF."""
    stop = address + length
    while address + 8 <= stop:
        if load64(address) & _NON_ASCII:
            break
        address += 8
    if 0 < stop - address < 8 and not tail_word(address, stop - address, end) & _NON_ASCII:
        return True
    while address < stop:
        first = load8(address)
        if first < 0x80:
            address += 1
            continue
        if first < 0xC2 or first > 0xF4:  # a continuation byte, an overlong form, or beyond U+10FFFF
            return False
        more = 1 if first < 0xE0 else 2 if first < 0xF0 else 3  # continuation bytes
        if address + more >= stop:
            return False
        second = load8(address + 1)
        low, high = 0x80, 0xBF  # the valid second bytes (Unicode, table 3-7)
        if first == 0xE0:
            low = 0xA0
        elif first == 0xED:
            high = 0x9F
        elif first == 0xF0:
            low = 0x90
        elif first == 0xF4:
            high = 0x8F
        if second < low or second > high:
            return False
        for index in range(2, more + 1):
            if load8(address + index) & 0xC0 != 0x80:
                return False
        address += more + 1
    return True


@compiled
def _map_header(address: int, stop: int) -> tuple[int, int]:
    """Parse a msgpack map header. Return (entry count, header size), or (-rejection code, 0)."""
    if address >= stop:
        return -TRUNCATED, 0
    lead = load8(address)
    if lead & 0xF0 == 0x80:  # fixmap
        return lead & 0x0F, 1
    if lead == 0xDE:  # map 16
        if address + 3 > stop:
            return -TRUNCATED, 0
        return swap16(load8(address + 1) | load8(address + 2) << 8), 3
    if lead == 0xDF:  # map 32
        if address + 5 > stop:
            return -TRUNCATED, 0
        return swap32(load32(address + 1)), 5
    return -NOT_A_MAP, 0


@compiled
def string_header(address: int, stop: int) -> tuple[int, int]:
    """Parse a msgpack string header. Return (string length, header size), or (negative error, 0)."""
    lead = load8(address)
    if lead & 0xE0 == 0xA0:  # fixstr
        return lead & 0x1F, 1
    if lead == 0xD9:  # str 8
        if address + 2 > stop:
            return _CUT_OFF, 0
        return load8(address + 1), 2
    if lead == 0xDA:  # str 16
        if address + 3 > stop:
            return _CUT_OFF, 0
        return swap16(load8(address + 1) | load8(address + 2) << 8), 3
    if lead == 0xDB:  # str 32
        if address + 5 > stop:
            return _CUT_OFF, 0
        return swap32(load32(address + 1)), 5
    return _NOT_A_STRING, 0


@compiled
def _walk_one(
    payload: int, start: int, stop: int, end: int, entries: int, attributes_max: int, name_max: int, string_max: int
) -> tuple[int, int, int]:
    """Parse one publication into `entries`. Return (attribute count, rejection code, position of the faulty name)."""
    attributes, header = _map_header(payload + start, payload + stop)
    if attributes < 0:
        return 0, -attributes, 0
    if attributes > attributes_max:
        return 0, TOO_MANY_ATTRIBUTES, 0
    # `limit` is the end of this publication, and decides whether it is truncated. `end` is the end of the readable
    # memory, up to which the helpers may load whole words.
    at = payload + start + header
    limit = payload + stop
    entry = entries
    for _ in range(attributes):
        if at >= limit:
            return 0, TRUNCATED, 0
        length, header = string_header(at, limit)
        if length < 0:
            return 0, (TRUNCATED if length == _CUT_OFF else NAME_NOT_STRING), 0
        at += header
        if length == 0:
            return 0, NAME_EMPTY, 0
        if at + length > limit:
            return 0, TRUNCATED, 0
        if length > name_max:
            # The position is cut to the limit, so that the error quotes only the start of the name.
            return 0, NAME_TOO_LONG, (at - payload) | name_max << 32
        if not is_utf8(at, length, end):
            return 0, NAME_NOT_UTF8, 0
        name_span = (at - payload) | length << 32
        store64(entry, hash_bytes(at, length, end))
        at += length
        if at >= limit:
            return 0, TRUNCATED, name_span
        lead = load8(at)
        at += 1
        # The first byte gives the msgpack type. These defaults are right for a positive fixint (below 0x80), whose
        # value is that byte. From 0xE0 on, it is a negative fixint.
        kind = WHOLE
        value = lead
        derived = 0
        if lead < 0x80:
            pass
        elif lead >= 0xE0:
            kind = NEGATIVE
            value = lead - 256
        elif lead == 0xCB:
            # A float 64.
            if at + 8 > limit:
                return 0, TRUNCATED, name_span
            kind = DOUBLE
            value = swap64(load64(at))
            at += 8
        elif 0xA0 <= lead <= 0xBF or 0xD9 <= lead <= 0xDB:
            # A fixstr, or a str 8, 16 or 32.
            length, header = string_header(at - 1, limit)
            if length < 0:
                return 0, TRUNCATED, name_span
            at += header - 1
            if at + length > limit:
                return 0, TRUNCATED, name_span
            if length > string_max:
                return 0, STRING_TOO_LONG, name_span
            if not is_utf8(at, length, end):
                return 0, STRING_NOT_UTF8, name_span
            kind = TEXT
            value = (at - payload) | length << 32
            derived = hash_bytes(at, length, end)
            at += length
        elif lead == 0xC0:
            kind = NIL
            value = 0
        elif lead == 0xC2 or lead == 0xC3:
            kind = BOOLEAN
            value = lead & 1
        elif lead == 0xCA:
            # A float 32, which is widened to a double.
            if at + 4 > limit:
                return 0, TRUNCATED, name_span
            kind = DOUBLE
            value = bits_of(float_from_bits32(swap32(load32(at))))
            at += 4
        elif 0xCC <= lead <= 0xD3:
            # An integer of 1, 2, 4 or 8 bytes, which is unsigned up to 0xCF and signed from 0xD0 on.
            width = 1 << (lead & 3)
            if at + width > limit:
                return 0, TRUNCATED, name_span
            if width == 1:
                value = load8(at)
            elif width == 2:
                value = swap16(load8(at) | load8(at + 1) << 8)
            elif width == 4:
                value = swap32(load32(at))
            else:
                value = swap64(load64(at))
            at += width
            if lead >= 0xD0:
                # Extend the sign. The kind follows the value, so that 5 is the same in a signed and an unsigned format.
                shift = 64 - 8 * width
                value = (value << shift) >> shift
                if value < 0:
                    kind = NEGATIVE
        elif lead == 0xC1:  # unused in msgpack
            return 0, VALUE_INVALID, name_span
        # Maps and arrays. What remains after them is binary data and extension types.
        elif 0x80 <= lead <= 0x9F or lead >= 0xDC:
            return 0, VALUE_NESTED, name_span
        else:
            return 0, VALUE_BINARY, name_span
        if kind == DOUBLE:
            # An exponent with all bits set is an infinity or NaN.
            if value & _EXPONENT == _EXPONENT:
                return 0, VALUE_NOT_FINITE, name_span
            derived = value
        elif kind == WHOLE:
            derived = bits_of(unsigned_to_double(value))
        elif kind == NEGATIVE:
            derived = bits_of(float(value))
        store64(entry + ENTRY_NAME, name_span | kind << 48)
        store64(entry + ENTRY_VALUE, value)
        store64(entry + ENTRY_DERIVED, derived)
        entry += ENTRY_BYTES
    if at != limit:
        return 0, TRAILING, 0
    return attributes, ACCEPTED, 0


@compiled
def count_attributes(payload: int, size: int, lengths: int, count: int, attributes_max: int) -> int:
    """Return an upper bound on the batch's attribute count, or -1 if the lengths do not add up to `size`."""
    total = 0
    at = 0
    for index in range(count):
        length = load32(lengths + 4 * index)
        if at + length > size:
            return -1
        attributes, _ = _map_header(payload + at, payload + at + length)
        total += min(max(attributes, 0), attributes_max, length // 3)  # an attribute takes at least three bytes
        at += length
    return total if at == size else -1


@compiled
def places_in(words: int) -> tuple[int, int, int]:
    """Return the addresses of the three arrays that `walk` outputs: start indexes, rejection codes and attributes."""
    count = load64(words + W_COUNT)
    starts = words + WALK_BYTES
    return starts, starts + 8 * (count + 1), starts + 8 * (3 * count + 1)


@compiled
def walk(payload: int, size: int, lengths: int, count: int, limits: int, words: int) -> int:
    """Parse a batch. Return the number of rejected publications, or -1 if the lengths do not add up to `size`.

    `limits` points to the maximum attribute count, name size and string size. The output at `words` is:

        header   size and count
        starts   count + 1 words: each publication's first entry index
        reasons  count words: each publication's rejection code
        places   count words: `offset | length << 32` of the faulty name, or 0
        entries  four words per attribute
    """
    store64(words + W_SIZE, size)
    store64(words + W_COUNT, count)
    starts, reasons, entries = places_in(words)
    places = reasons + 8 * count
    attributes_max = load64(limits + _ATTRIBUTES_MAX)
    name_max = load64(limits + _NAME_BYTES_MAX)
    string_max = load64(limits + _STRING_BYTES_MAX)
    at = 0
    total = 0
    refused = 0
    for index in range(count):
        length = load32(lengths + 4 * index)
        if at + length > size:
            return -1
        store64(starts + 8 * index, total)
        attributes, reason, place = _walk_one(
            payload,
            at,
            at + length,
            payload + size,
            entries + ENTRY_BYTES * total,
            attributes_max,
            name_max,
            string_max,
        )
        store64(reasons + 8 * index, reason)
        store64(places + 8 * index, place)
        if reason != ACCEPTED:
            refused += 1
        total += attributes
        at += length
    store64(starts + 8 * count, total)
    return refused if at == size else -1
