"""Compile the index's entry points to `kernels.bc`, portable LLVM bitcode for 64-bit processors.

    uv run --isolated --no-project -p 3.14 --with numba==0.68.1,msgpack,msgspec python -m cluster.index.kernel.generate

This takes a few minutes on x86-64 Linux, and is reproducible. The bitcode contains a digest of its sources, ignoring
comments, docstrings and whitespace, and a test fails if the digest is out of date.

LLVM reads only bitcode from the same or older versions. The llvmlite of this numba is therefore the lowest that
`pyproject.toml` may allow. Each entry point is wrapped in a plain C function, to hide numba's calling convention.
"""

import ast
import hashlib
import io
import os
import platform
import re
import sys
import tokenize
from collections.abc import Callable
from pathlib import Path
from typing import Any

from llvmlite import binding, ir

from cluster.index.kernels import BITCODE
from cluster.language.normal import ANY_KIND, BOOL, NUMBER, STRING

COMMAND = (
    # the bytecode, and so the output, depends on the Python version
    "uv run --isolated --no-project -p 3.14 --with numba==0.68.1,msgpack,msgspec "
    "python -m cluster.index.kernel.generate"
)
LLVM = 22
PROCESSOR = "haswell"
"""The processor whose vector width the optimiser targets. The bitcode has no processor-specific instructions."""
_FOLDER = Path(__file__).parent
_PACKAGE = "cluster.index.kernel"
_LAYOUT = (tokenize.COMMENT, tokenize.NL, tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT, tokenize.ENCODING)


def sources() -> list[str]:
    """Return the names of the modules in this package that the entry points import, directly or indirectly."""
    found: set[str] = set()
    waiting = ["entry_points"]
    while waiting:
        name = waiting.pop()
        if name in found:
            continue
        found.add(name)
        for node in ast.walk(ast.parse((_FOLDER / f"{name}.py").read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and node.module == _PACKAGE:
                waiting += [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom) and str(node.module).startswith(f"{_PACKAGE}."):
                waiting.append(str(node.module).rpartition(".")[2])
    return sorted(found)


def digest() -> str:
    """Return a hash of the source code that `kernels.bc` is compiled from."""
    kinds = (ANY_KIND, BOOL, NUMBER, STRING)  # the only constants imported from other packages
    text = []
    for name in sources():
        # The name of this package does not affect the compiled code, so imports are hashed without its last part.
        source = (_FOLDER / f"{name}.py").read_text(encoding="utf-8").replace(_PACKAGE, "cluster.index")
        text.append(f"{name}\n{_without_comments(source)}")
    return hashlib.sha256("\n".join([str(kinds), *text]).encode()).hexdigest()


def _without_comments(source: str) -> str:
    """Return a module's tokens, one per line, without comments and docstrings."""
    words: list[str] = []
    begins = True  # whether the next token starts a statement
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type in _LAYOUT:
            begins = begins or token.type in (tokenize.NEWLINE, tokenize.INDENT, tokenize.DEDENT)
            if token.type in (tokenize.INDENT, tokenize.DEDENT):
                words.append("{" if token.type == tokenize.INDENT else "}")
            continue
        if not (begins and token.type == tokenize.STRING):
            words.append(token.string)
        begins = False
    return "\n".join(words)


def generate() -> bytes:
    """Compile the entry points into one bitcode module, whose source file name is the digest of the sources."""
    # numba reads these when it is imported.
    os.environ.update(NUMBA_CPU_NAME=PROCESSOR, NUMBA_CPU_FEATURES="")
    # numba returns its IR after LLVM has prepared it for machine code. That pass may take an offset for a base pointer,
    # so optimising the IR again finds a null pointer where the offset is 0, and deletes the branch.
    binding.set_option("kernels", "-disable-cgp")
    from cluster.index.kernel.entry_points import ENTRY_POINTS

    binding.initialize_native_target()
    binding.initialize_native_asmprinter()
    whole: Any = binding.parse_assembly(f'source_filename = "{digest()}"')
    for function in ENTRY_POINTS:
        print(f"compiling {function.__name__}", file=sys.stderr)
        for part in _compiled(function):
            whole.link_in(binding.parse_assembly(part))
    names = {function.__name__ for function in ENTRY_POINTS}
    for value in (*whole.functions, *whole.global_variables):
        if not value.is_declaration and value.name not in names:
            value.linkage = "internal"
    whole.verify()
    return optimised(whole)


def optimised(module: Any) -> bytes:
    """Run LLVM's optimiser on the linked module, and return its bitcode."""
    target = binding.Target.from_triple(module.triple).create_target_machine(cpu=PROCESSOR, opt=3)
    passes = binding.create_pass_builder(target, binding.create_pipeline_tuning_options(speed_level=3))
    passes.getModulePassManager().run(module, passes)
    code: bytes = module.as_bitcode()
    return code


def _compiled(function: Callable[..., int]) -> tuple[str, str]:
    """Return the LLVM IR of a function compiled by numba, and the IR of its C wrapper."""
    from numba import njit, types

    compiled = njit(nogil=True, error_model="numpy", no_cpython_wrapper=True, no_cfunc_wrapper=True)(function)
    signature = (types.int64,) * function.__code__.co_argcount
    compiled.compile(signature)
    native = compiled.overloads[signature].fndesc.llvm_func_name
    code = compiled.inspect_llvm(signature)
    assert "sunkaddr" not in code, "LLVM has rewritten the addresses, which makes the IR unsafe to optimise"
    return simplified(code), simplified(_plain(function, native))


def simplified(code: str) -> str:
    """Shorten the symbol names in numba's IR, and remove its pickled exceptions, which contain local file paths."""
    kept = [line for line in code.splitlines() if not line.startswith("@.const.pickle")]
    code = re.sub(r"@\.const\.pickle[\w.]+", "null", "\n".join(kept))
    return re.sub(r"_ZN(\w+?)B\d+v(\d+)B\w+", _short, code)


def _short(name: re.Match[str]) -> str:
    return re.sub(r"\d+", ".", name[1]).removeprefix(f".{_PACKAGE}.") + f".{name[2]}"


def _plain(function: Callable[..., int], native: str) -> str:
    """Return the LLVM IR of a C wrapper for a numba function.

    The wrapper aborts the process if the function raises an exception, which means that the index is full.
    """
    count = function.__code__.co_argcount
    word, status, exception = ir.IntType(64), ir.IntType(32), ir.IntType(8).as_pointer()
    module = ir.Module()
    places = [word.as_pointer(), exception.as_pointer()]
    called = ir.Function(module, ir.FunctionType(status, [*places, *[word] * count]), native)
    plain = ir.Function(module, ir.FunctionType(word, [word] * count), function.__name__)
    builder = ir.IRBuilder(plain.append_basic_block())
    result = builder.alloca(word)
    failed = builder.call(called, [result, builder.alloca(exception), *plain.args])
    with builder.if_then(builder.icmp_unsigned("!=", failed, ir.Constant(status, 0)), likely=False):
        builder.call(module.declare_intrinsic("llvm.trap", (), ir.FunctionType(ir.VoidType(), ())), ())
        builder.unreachable()
    builder.ret(builder.load(result))
    return str(module)


def main() -> None:
    if binding.llvm_version_info[0] != LLVM or platform.machine() != "x86_64":
        sys.exit(f"the file is made on x86-64, with LLVM {LLVM}, which all later ones can read:\n    {COMMAND}")
    BITCODE.write_bytes(generate())
    print(f"{BITCODE.name}: {BITCODE.stat().st_size} bytes", file=sys.stderr)


if __name__ == "__main__":
    main()
