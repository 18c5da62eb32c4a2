"""Makes `kittiwake.cluster.client` the same module as `cluster.client`, and likewise all of Kittiwake's modules.

An editable installation runs the repository's files in place, under their short names. `hook.py` copies this file into
its package `kittiwake`, whose import installs the aliases, so that a program has the same imports as with a wheel.
"""

import sys

TYPE_CHECKING = False  # an import at this point could load a file of the working directory, as in `kittiwake` itself
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

PREFIX = "kittiwake."


def install(packages: list[str]) -> None:
    """Provide each of these top-level packages inside `kittiwake` too."""
    # In a later position, Python's own finder would load a second copy of a submodule through its parent's path.
    sys.meta_path.insert(0, _Aliases(packages))


class _Aliases:
    """The finder and the loader of the aliases."""

    def __init__(self, packages: list[str]) -> None:
        self._packages = packages

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        real = name.removeprefix(PREFIX)
        if real == name or real.partition(".")[0] not in self._packages:
            return None
        from importlib.util import find_spec, spec_from_loader

        if (found := find_spec(real)) is None:
            return None
        is_package = found.submodule_search_locations is not None
        return spec_from_loader(name, self, origin=found.origin, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        real = module.__name__.removeprefix(PREFIX)
        __import__(real)
        # The loaded submodules too. Importing their aliases later would assign them to their package again, and replace
        # a function of the same name, such as `session` in `cluster.spark`.
        for name, loaded in sys.modules.copy().items():
            if name == real or name.startswith(f"{real}."):
                sys.modules[PREFIX + name] = loaded
