"""Logs the hints that concern the whole program, and not one client.

They are not Python warnings, because a program that runs with `-W error` would fail.
"""

import logging

_logged: set[str] = set()


def warn_once(text: str, *, with_stack: bool = False) -> None:
    """Log a warning, unless this process has already logged the same text. The text must have few variants."""
    if text not in _logged:
        _logged.add(text)  # first, because a log handler may call the SDK
        logging.getLogger("kittiwake").warning(text, stack_info=with_stack)
