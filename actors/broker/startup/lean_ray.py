"""Keeps Ray from loading libraries that Kittiwake does not use. This saves about 12 MB in each process."""

import importlib
import importlib.util
import sys
from types import ModuleType
from typing import Any

_SERIALISERS = "ray.util.serialization_addons"


class DeferredModule(ModuleType):
    """A placeholder in `sys.modules` that imports the real module when an attribute is first used.

    `importlib.util.LazyLoader` would import it at the second `import` statement.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.__spec__ = importlib.util.find_spec(name)

    def __getattr__(self, name: str) -> Any:
        if name == "__file__":  # `inspect` looks for this in all modules
            raise AttributeError(name)
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        return getattr(importlib.import_module(self.__name__), name)


def keep_ray_lean() -> None:
    """Prepare a process in which only Kittiwake uses Ray. Does nothing if Ray is already imported."""
    if "ray" in sys.modules:
        return
    if "requests" not in sys.modules:  # Ray needs it only to query clouds and its dashboard
        sys.modules["requests"] = DeferredModule("requests")
    # Ray's serialisers for other libraries would import those. The actors exchange only built-in types and handles.
    serialisers: Any = ModuleType(_SERIALISERS)
    serialisers.apply = lambda _: None
    sys.modules[_SERIALISERS] = serialisers
