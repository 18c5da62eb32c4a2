"""Makes `cluster.client` and `kittiwake.cluster.client` the same module, and likewise all of Kittiwake's modules.

Programs of earlier releases import the short names. Pickles contain either kind, and travel between wheels and
checkouts. An alias gives way to any other module of its name, such as the user's own `cluster.py`.

A `.pth` or `.start` file imports this module at each start of Python, so it imports nothing until an alias is used.
Where Python reads no such file, `import kittiwake` installs the aliases.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import CodeType, ModuleType


def install(packages: dict[str, str]) -> None:
    """Provide each key as an alias of the package that its value names."""
    if not any(isinstance(finder, _Aliases) for finder in sys.meta_path):  # Python may read a `.pth` file twice
        # In a later position, Python's own finder would load a second copy of a submodule through its parent's path.
        sys.meta_path.insert(0, _Aliases(packages))


class _Aliases:
    """The finder and the loader of the aliases."""

    def __init__(self, packages: dict[str, str]) -> None:
        self._packages = packages

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        real = self._real_name(name)
        if real is None or (name in self._packages and self._is_taken(name, path)):
            return None
        from importlib.util import find_spec, spec_from_loader

        if (found := find_spec(real)) is None:
            return None
        is_package = found.submodule_search_locations is not None
        return spec_from_loader(name, self, origin=found.origin, is_package=is_package)  # type: ignore[arg-type]

    def _real_name(self, name: str) -> str | None:
        for alias, real in self._packages.items():
            if name == alias or (name.startswith(f"{alias}.") and sys.modules.get(alias) is sys.modules.get(real, 0)):
                return real + name.removeprefix(alias)
        return None

    def _is_taken(self, name: str, path: Sequence[str] | None) -> bool:
        """Return whether another module has this name. A folder without Python files does not count."""
        for finder in sys.meta_path:
            if finder is not self and hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path)):
                listings = (files for one in spec.submodule_search_locations or () for _, _, files in os.walk(one))
                return spec.loader is not None or any(file.endswith(".py") for files in listings for file in files)
        return False

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        alias, real = module.__name__, str(self._real_name(module.__name__))
        __import__(real)
        # The loaded submodules too. Importing their aliases later would assign them to their package again, and replace
        # a function of the same name, such as `session` in `cluster.spark`.
        for name, loaded in sys.modules.copy().items():
            if name == real or name.startswith(f"{real}."):
                sys.modules[alias + name.removeprefix(real)] = loaded

    def get_code(self, name: str) -> CodeType | None:
        """Return the code that `python -m` runs."""
        from importlib.machinery import SourceFileLoader

        spec = self.find_spec(name)
        return None if spec is None else SourceFileLoader(name, str(spec.origin)).get_code(name)
