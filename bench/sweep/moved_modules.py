"""Lets the runner import the modules of a 0.26 checkout, whose `actors` has no folders `broker` and `services`."""

import re
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

_FOLDER = re.compile(r"^actors\.(broker|services|tools)\b")


def install() -> None:
    """Provide the present names of the modules, if the checkout being measured lacks them."""
    if find_spec("actors.broker") is None:
        sys.meta_path.insert(0, _MovedModules())


class _MovedModules:
    """Makes `actors.broker.runtime` the same module as `actors.runtime`."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if _FOLDER.match(name) else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_FOLDER.sub("actors", module.__name__))
