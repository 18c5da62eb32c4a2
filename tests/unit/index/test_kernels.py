"""Tests that the index's compiled code is cached on disk, and recompiled when the cache is unusable."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from llvmlite import binding

from cluster.index import kernels
from cluster.index.kernel import generate


class Emitter:
    """A fake of the LLVM compiler."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, folders: list[Path]) -> None:
        self.made = 0
        monkeypatch.setattr(kernels, "emit", self._emit)
        monkeypatch.setattr(kernels, "_folders", lambda: folders)

    def _emit(self, bitcode: bytes, target: object) -> bytes:
        assert bitcode == kernels.BITCODE.read_bytes()
        assert target == "this machine"
        self.made += 1
        return b"machine code" * 100

    def code(self) -> int:
        """Request the compiled code and return the number of compilations so far."""
        target: Any = "this machine"
        assert kernels._code(target) == b"machine code" * 100
        return self.made


def test_code_is_made_once_and_then_read(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    emitter = Emitter(monkeypatch, [tmp_path / "first", tmp_path / "second"])
    assert [emitter.code() for _ in range(3)] == [1, 1, 1]
    (kept,) = tmp_path.glob("*/*")
    assert kept.parent.name == "first"
    assert kept.stat().st_mode & 0o777 == 0o644


@pytest.mark.parametrize("size", [0, 20, 32, 40, -1])
def test_a_truncated_file_is_rebuilt(size: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    emitter = Emitter(monkeypatch, [tmp_path])
    emitter.code()
    (kept,) = tmp_path.iterdir()
    kept.write_bytes(kept.read_bytes()[:size])
    assert [emitter.code() for _ in range(2)] == [2, 2]


@pytest.mark.parametrize("place", [0, 31, 32, 700])
def test_a_damaged_file_is_rebuilt(place: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    emitter = Emitter(monkeypatch, [tmp_path])
    emitter.code()
    (kept,) = tmp_path.iterdir()
    content = bytearray(kept.read_bytes())
    content[place] ^= 1
    kept.write_bytes(content)
    assert [emitter.code() for _ in range(2)] == [2, 2]


def test_the_next_place_is_taken_where_the_first_cannot_be(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    emitter = Emitter(monkeypatch, [tmp_path / "file" / "first", tmp_path / "second"])
    assert [emitter.code() for _ in range(2)] == [1, 1]
    assert len(list((tmp_path / "second").iterdir())) == 1


def test_without_a_place_it_is_made_each_time(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    emitter = Emitter(monkeypatch, [tmp_path / "file" / "first"])
    assert [emitter.code() for _ in range(2)] == [1, 2]


def test_the_name_follows_what_the_code_is_made_from() -> None:
    assert len({kernels._key(b"some"), kernels._key(b"other"), kernels._key(b"some")}) == 2


def test_a_user_without_a_home_has_no_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setenv("HOME", "/somewhere")
    assert kernels._folders()[1:] == [Path("/somewhere/.cache/kittiwake")]
    monkeypatch.delenv("HOME")
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)  # as in a container whose UID has no passwd entry
    assert len(kernels._folders()) == 1


WARM = "from cluster.index import warm; warm(); import sys; sys.exit('numba' in sys.modules)"


@pytest.fixture
def installation(tmp_path: Path) -> Path:
    """Copy the matching code to a location where not even root can write to its compiled-code cache."""
    package = Path(kernels.__file__).parents[1]
    shutil.copytree(package, tmp_path / "cluster", ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "cluster" / "index" / "__pycache__").touch()
    return tmp_path


def started(installation: Path, home: Path) -> subprocess.Popen[bytes]:
    """Start a process that runs a match with HOME set to `home`."""
    environment = {**os.environ, "HOME": str(home), "PYTHONPATH": str(installation)}
    environment.pop("XDG_CACHE_HOME", None)
    return subprocess.Popen([sys.executable, "-c", WARM], cwd=installation, env=environment)


@pytest.mark.slow
def test_processes_that_start_at_once_share_the_cache_of_a_read_only_installation(installation: Path) -> None:
    processes = [started(installation, installation / "home") for _ in range(3)]
    assert [process.wait() for process in processes] == [0, 0, 0]
    (kept,) = (installation / "home" / ".cache" / "kittiwake").iterdir()  # no partial file remains
    assert kernels._read(kept)


@pytest.mark.full
def test_it_works_where_nothing_can_be_written(installation: Path) -> None:
    (installation / "home").touch()
    assert started(installation, installation / "home").wait() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("triple", "processor", "kind"),
    [("aarch64-unknown-linux-gnu", "", 183), ("x86_64-unknown-linux-gnu", "x86-64", 62)],
)
def test_any_processor_has_its_code(triple: str, processor: str, kind: int) -> None:
    binding.initialize_all_targets()
    binding.initialize_all_asmprinters()
    target = binding.Target.from_triple(triple).create_target_machine(cpu=processor, codemodel="small")
    code = kernels.emit(kernels.BITCODE.read_bytes(), target)
    assert code[:4] == b"\x7fELF"
    assert int.from_bytes(code[18:20], "little") == kind
    assert all(name.encode() in code for name in kernels._ARGUMENTS)


@pytest.mark.slow
def test_macos_has_its_code() -> None:
    binding.initialize_all_targets()
    binding.initialize_all_asmprinters()
    target = binding.Target.from_triple("arm64-apple-darwin").create_target_machine(codemodel="small")
    code = kernels.emit(kernels.BITCODE.read_bytes(), target)
    assert code[:4] == bytes.fromhex("cffaedfe")  # Mach-O
    assert all(b"_" + name.encode() in code for name in kernels._ARGUMENTS)


@pytest.mark.full
def test_the_file_is_made_from_these_sources() -> None:
    made = binding.parse_bitcode(kernels.BITCODE.read_bytes()).source_file
    assert made == generate.digest(), f"the compiled code has changed, make it anew:\n    {generate.COMMAND}"


@pytest.mark.full
def test_the_digest_follows_the_code_and_not_its_comments() -> None:
    def changed(old: str, new: str) -> bool:
        assert old in source
        return generate._without_comments(source) != generate._without_comments(source.replace(old, new))

    source = Path(generate.__file__).with_name("walk.py").read_text()
    assert changed("_EXPONENT = 0x7FF0000000000000", "_EXPONENT = 0x7FF0000000000001")
    assert changed("    while ", "    if ")
    assert not changed('"""Return ', '"""New words: return ')
    assert not changed("\n\n\n", "\n\n\n\n# A comment.\n")
    assert not {"index", "batch", "kernels"} & set(generate.sources())
    assert {"entry_points", "walk", "layout", "machine", "outcomes"} <= set(generate.sources())


def test_the_file_reveals_nothing_about_the_machine_that_made_it() -> None:
    content = kernels.BITCODE.read_bytes()
    assert not [word for word in (b".py", b"/cluster", b"/home", b"pickle") if word in content]


def test_each_entry_point_is_called_with_as_many_arguments_as_it_takes() -> None:
    module = binding.parse_bitcode(kernels.BITCODE.read_bytes())
    taken = {one.name: len(list(one.arguments)) for one in module.functions if one.linkage == binding.Linkage.external}
    assert {name: taken[name] for name in kernels._ARGUMENTS} == kernels._ARGUMENTS


def test_there_are_no_other_entry_points() -> None:
    with pytest.raises(AttributeError, match="no attribute nothing"):
        kernels.__getattr__("nothing")
