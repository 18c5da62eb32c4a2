"""Imports the broker's process start and exit functions from `actors`, in both its current and its older layout."""

from importlib.util import find_spec
from typing import TYPE_CHECKING

if TYPE_CHECKING or find_spec("actors.runtime"):
    from actors.runtime.start import start_coordinator, start_role
    from actors.supervision.processes import leave, prepare_process
else:
    from actors.processes import leave, prepare_process
    from actors.start import start_coordinator, start_role

__all__ = ["leave", "prepare_process", "start_coordinator", "start_role"]
