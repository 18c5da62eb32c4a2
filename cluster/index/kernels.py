"""Loads the index's compiled functions from the LLVM bitcode in `kernels.bc`, on first use or in `index.warm`.

Translating the bitcode for this processor takes one to two seconds, so the object file is cached beside the sources or
in the user's cache folder. The cache is keyed by bitcode, LLVM version and processor, and a corrupt file is
regenerated. If no folder is writable, each process translates the bitcode itself.
"""

import ctypes
import hashlib
import os
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from typing import Any

from llvmlite import binding

from cluster.helpers.files import replace_file

BITCODE = Path(__file__).with_name("kernels.bc")
_ARGUMENTS = {
    "count_attributes": 5,
    "walk": 6,
    "add": 5,
    "remove": 2,
    "pin": 3,
    "unpin": 2,
    "pin_predicate": 7,
    "unpin_predicate": 2,
    "create_sample": 2,
    "sweep": 2,
    "match": 7,
    "answer": 6,
    "owned": 3,
}
"""The number of arguments of each compiled function that Python calls.

An argument is an integer, or a `bytes` object that is passed by address and only read during the call.
"""
_DIGEST_BYTES = 32
_ENGINES: list[Any] = []
"""Keeps the LLVM execution engines alive, because they own the loaded machine code."""


def __getattr__(name: str) -> Callable[..., int]:
    """Load all entry points on the first access to any of them."""
    if name not in _ARGUMENTS:
        raise AttributeError(f"module {__name__} has no attribute {name}")
    globals().update(_load())
    entry_point: Callable[..., int] = globals()[name]
    return entry_point


def _load() -> dict[str, Callable[..., int]]:
    binding.initialize_native_target()
    binding.initialize_native_asmprinter()
    target = _target()
    engine = binding.create_mcjit_compiler(binding.parse_assembly(""), target)
    engine.add_object_file(binding.ObjectFileRef.from_data(_code(target)))
    engine.finalize_object()
    _ENGINES.append(engine)
    return {
        name: ctypes.CFUNCTYPE(ctypes.c_int64, *[ctypes.c_void_p] * count)(engine.get_function_address(name))
        for name, count in _ARGUMENTS.items()
    }


def _target() -> binding.TargetMachine:
    """Return the LLVM target for the host processor, with the same settings as numba."""
    target = binding.Target.from_default_triple()
    return target.create_target_machine(
        cpu=binding.get_host_cpu_name(),
        features=binding.get_host_cpu_features().flatten(),
        opt=3,
        reloc="static" if target.name.startswith("x86") else "default",
        codemodel="jitdefault",
        jit=True,
    )


def _code(target: binding.TargetMachine) -> bytes:
    """Return the object code for this target from the disk cache, or generate and cache it."""
    bitcode = BITCODE.read_bytes()
    name = f"kernels-{_key(bitcode)}.o"
    folders = _folders()
    for folder in folders:
        code = _read(folder / name)
        if code is not None:
            return code
    code = emit(bitcode, target)
    for folder in folders:
        try:
            _write(folder / name, code)
        except OSError:
            continue  # not writable; try the next folder
        break
    return code


def emit(bitcode: bytes, target: binding.TargetMachine) -> bytes:
    """Translate bitcode to an object file for a target, which need not be the host."""
    module = binding.parse_bitcode(bitcode)
    module.triple = target.triple
    module.data_layout = str(target.target_data)
    code: bytes = target.emit_object(module)
    return code


def _folders() -> list[Path]:
    folders = [Path(__file__).parent / "__pycache__"]
    try:
        cache = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser()
    except RuntimeError:
        return folders  # the user has no home directory
    return [*folders, cache / "kittiwake"]


def _key(bitcode: bytes) -> str:
    """Return the cache key: a hash of the bitcode, the llvmlite version and the processor."""
    digest = hashlib.sha256(bitcode)
    digest.update(f"{version('llvmlite')} {binding.get_host_cpu_name()}".encode())
    digest.update(binding.get_host_cpu_features().flatten().encode())
    return digest.hexdigest()[:24]


def _read(path: Path) -> bytes | None:
    try:
        content = path.read_bytes()
    except OSError:
        return None
    digest, code = content[:_DIGEST_BYTES], content[_DIGEST_BYTES:]
    return code if hashlib.sha256(code).digest() == digest else None


def _write(path: Path, code: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, hashlib.sha256(code).digest() + code, mode=0o644, durable=False)  # `_read` detects a torn file
