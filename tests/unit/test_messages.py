"""The messages package exports every message type, and each can be decoded and sent."""

import importlib
import itertools
import pkgutil
import typing
from types import ModuleType
from typing import Any, is_typeddict

from cluster import messages
from cluster.messages import Message, events, instructions

PARTS = [importlib.import_module(f"cluster.messages.{part.name}") for part in pkgutil.iter_modules(messages.__path__)]


def defined(part: ModuleType) -> list[Any]:
    """Return the public classes and functions that a module defines."""
    found = [one for name, one in vars(part).items() if not name.startswith("_")]
    return [one for one in found if getattr(one, "__module__", "") == part.__name__ and hasattr(one, "__name__")]


def test_all_that_the_parts_define_is_had_from_the_package() -> None:
    assert len(PARTS) > 10
    for part in PARTS:
        # The operators' documents are types of plain dictionaries, and are imported from their module.
        for one in itertools.filterfalse(is_typeddict, defined(part)):
            assert hasattr(messages, one.__name__), f"{part.__name__}.{one.__name__} is not offered"
            assert getattr(messages, one.__name__) is one, f"two are called {one.__name__}"


def test_every_message_can_be_decoded() -> None:
    known = {one for part in PARTS for one in defined(part) if isinstance(one, type) and issubclass(one, Message)}
    assert set(typing.get_args(messages.AnyMessage)) == known - {Message}


def test_every_event_and_instruction_is_in_its_union() -> None:
    assert set(typing.get_args(messages.Event)) == set(defined(events))
    assert set(typing.get_args(messages.Instruction)) == set(defined(instructions))
