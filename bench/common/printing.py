"""Prints benchmark results."""

from __future__ import annotations

import json
from collections.abc import Mapping


def show(results: Mapping[str, object], *, as_json: bool) -> None:
    """Print the results as one JSON object, or one per line."""
    if as_json:
        print(json.dumps(results))
        return
    for key, value in results.items():
        print(f"{key:24} {value}")
