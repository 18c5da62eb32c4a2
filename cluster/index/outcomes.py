"""Result codes of parsing an encoded normal form (`packing.pack`)."""

from __future__ import annotations

PACKED, NOT_UNDERSTOOD, TOO_LARGE, TOO_MANY_ATTRIBUTES = range(4)
