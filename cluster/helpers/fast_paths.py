"""The switch with which tests turn off every fast path of the data path. It is not a setting.

A *fast path* handles a common case with less work than the *general path* behind it, which handles that case too.
Include `fast_paths.ENABLED` in the guard of each, and list the path in `tests/unit/test_fast_paths.py`.
"""

ENABLED = True
"""Read it through the module each time, because `from ... import ENABLED` would keep the value at import."""
