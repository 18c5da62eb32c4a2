"""The numba decorator used by all compiled functions of the index."""

from typing import Any

from numba import njit

compiled: Any = njit(nogil=True, error_model="numpy", no_cpython_wrapper=True, no_cfunc_wrapper=True)
"""The decorator that marks a function for compilation by numba.

The function is compiled only when `generate.py` compiles an entry point that calls it.
"""
