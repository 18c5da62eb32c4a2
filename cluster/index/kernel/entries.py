"""The value kinds and rejection codes that the publication parser (`walk.py`) produces."""

ENTRY_NAME, ENTRY_VALUE, ENTRY_DERIVED, ENTRY_BYTES = 8, 16, 24, 32  # words 1 to 3 of a parsed attribute, and its size

# Value kinds. WHOLE is an integer >= 0 and NEGATIVE one below 0, which together cover int64 and uint64.
NIL, BOOLEAN, WHOLE, NEGATIVE, DOUBLE, TEXT = 0, 1, 2, 3, 4, 5

# Rejection codes. `batch.py` has the corresponding messages.
(
    ACCEPTED,
    TRUNCATED,
    TRAILING,
    NOT_A_MAP,
    TOO_MANY_ATTRIBUTES,
    NAME_NOT_STRING,
    NAME_EMPTY,
    NAME_TOO_LONG,
    NAME_NOT_UTF8,
    VALUE_NESTED,
    VALUE_BINARY,
    VALUE_INVALID,
    VALUE_NOT_FINITE,
    STRING_TOO_LONG,
    STRING_NOT_UTF8,
) = range(15)
