"""The names and folders of Kittiwake's own modules, which differ between a checkout and an installed wheel.

A wheel has `cluster`, `actors` and `autoscaler` inside `kittiwake`. Its build, `configs/packaging/hook.py`, adds that
prefix to `from ... import` statements. A module name in a string needs one of the functions here.
"""

from importlib import import_module
from pathlib import Path
from types import ModuleType

_PREFIX = __name__.rpartition("cluster")[0]
CONFIGS = Path(__file__).parents[2] / "configs"
"""The folder with the example files."""
IMPORT_ROOT = Path(__file__).parents[__name__.count(".")]
"""The entry of `sys.path` from which this code was imported."""


def installed_name(name: str) -> str:
    """Return the name under which this process imports a module, given its name in the repository."""
    return _PREFIX + name


def source_name(name: str) -> str:
    """Return a module's name in the repository, given its `__name__`."""
    return name.removeprefix(_PREFIX)


def import_own(name: str) -> ModuleType:
    """Import a module by its name in the repository."""
    return import_module(installed_name(name))
