"""Result codes of `packing.pack`, which parses a filter's encoded normal form."""

from __future__ import annotations

PACKED, NOT_UNDERSTOOD, TOO_LARGE, TOO_MANY_ATTRIBUTES = range(4)
