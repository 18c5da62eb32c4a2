"""Result codes of `packing.pack`, which parses an encoded filter for the index."""

PACKED, NOT_UNDERSTOOD, TOO_LARGE, TOO_MANY_ATTRIBUTES = range(4)
