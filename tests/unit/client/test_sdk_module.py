"""The `kittiwake` module exports everything that applications need."""

import annotationlib
import inspect
import pkgutil
import re
import subprocess
import sys

import kittiwake
import pytest

import cluster
import cluster.client
from tests.support.manual import ROOT


def run(code, directory):
    return subprocess.run([sys.executable, "-c", code], cwd=directory, capture_output=True, text=True)


def test_it_has_all_that_the_packages_behind_it_offer():
    assert set(kittiwake.__all__) >= {*cluster.__all__, *cluster.client.__all__, "ConfigError"}
    assert all(getattr(kittiwake, name) is getattr(cluster, name) for name in cluster.__all__)


def test_what_its_functions_take_and_return_can_be_named():
    others = {"Any", "AsyncIterable", "Callable", "Iterable", "Literal", "Mapping", "None", "Random"}
    others |= {"Unpack", "AnyRuleKeywords"}  # types of keyword arguments, which callers never instantiate
    others |= {"LatestPerKey"}  # callers name it as `Policy`
    missing = set()
    for name in kittiwake.__all__:
        offered = getattr(kittiwake, name)
        members = inspect.getmembers(offered, inspect.isfunction) if inspect.isclass(offered) else [(name, offered)]
        for member, function in members:
            if not member.startswith("_") and inspect.isfunction(function):
                inspect.signature(function)  # as frameworks do, which fails for a name that only type checkers import
                written = annotationlib.get_annotations(function, format=annotationlib.Format.STRING)
                words = re.findall(r"\b[A-Z]\w+", " ".join(written.values()))
                missing |= {(f"{name}.{member}", word) for word in words if word not in {*kittiwake.__all__, *others}}
    assert not missing


def test_a_file_that_hides_its_package_is_named(tmp_path):
    """Only an editable installation needs the name."""
    (tmp_path / "cluster.py").write_text("")
    done = run("from kittiwake import connect", tmp_path)
    assert done.returncode == 1
    hiding = tmp_path / "cluster.py"
    why = f"{hiding} hides the package `cluster` of this editable installation: give it another name"
    assert done.stderr.splitlines()[-1] == f"ImportError: {why}"


def test_it_needs_neither_ray_nor_numpy(tmp_path):
    done = run(
        "import sys; from kittiwake import *; print([n for n in ('ray', 'numpy', 'yaml') if n in sys.modules])",
        tmp_path,
    )
    assert done.stdout == "[]\n"


def test_python_runs_it_as_the_command(tmp_path):
    done = subprocess.run([sys.executable, "-m", "kittiwake", "publish"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 2
    assert "Did you mean `kittiwake pub`?" in done.stderr


def test_the_manual_teaches_only_its_names():
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    for_users = [page for page in pages if page.parent.name != "internals" and page.name != "changelog.md"]
    text = "\n".join(page.read_text(encoding="utf-8") for page in for_users)
    internal = "(?:cluster|actors|autoscaler)"
    assert re.findall(rf"from {internal}\S* import|(?:import|-m) {internal}\b|`{internal}\.\w+\.\w+[`(]", text) == []
    taught = re.findall(r"kittiwake\.(?:testing|spark|output|readings)\.\w+", text)
    for module, names in re.findall(r"from (kittiwake\S*) import (\w+(?:, \w+)*)", text):
        taught += [f"{module}.{name}" for name in names.split(", ")]
    assert {"kittiwake.testing.LocalCluster", "kittiwake.spark.read"} <= set(taught)
    for name in taught:
        assert pkgutil.resolve_name(name) is not None


PROGRAM = """\
import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import assert_type

from kittiwake import BlockingClient, Client, F, Policy, latest_per_key
from kittiwake.testing import LocalCluster


@dataclass
class Reading:
    t: float


async def decode(client: Client, blocking: BlockingClient) -> None:
    await client.set_context(start=datetime.now(UTC))
    async for reading, notification in (await client.subscribe()).decoded(Reading):
        await client.publish(assert_type(reading, Reading))
        assert_type(notification.decode(Reading), Reading)
    blocking.publish_many(assert_type(one, Reading) for one, _ in blocking.subscribe().decoded(Reading))


def watch(client: BlockingClient, policy: Policy = "drop_newest") -> None:
    for alarm in client.subscribe("t is number", when="t > 1", per="station", policy=policy):
        print(alarm.attributes["station"].upper())
    client.subscribe_many(["t > 1"], policy="drop_oldest")


async def main() -> None:
    async with LocalCluster() as cluster, cluster.connect("lab", flatten_lists=True) as client:
        await client.subscribe("t < 0", policy=latest_per_key("station"))
        warm = await client.subscribe((F.t > 1) & F.t.between(0, 9), policy="drop_oldest")
        reading = {"t": Decimal("1.5"), "time": datetime(2025, 6, 1, tzinfo=UTC), "power": [20, 0]}
        await client.publish(reading)
        await client.publish_many([reading])
        for _ in range(2):
            notification = await anext(warm)
            if notification.attributes["t"] > 1:
                print(notification.attributes)


asyncio.run(main())
"""


@pytest.mark.full
def test_an_ordinary_program_runs(tmp_path):
    done = run(PROGRAM, tmp_path)
    assert done.stdout == "{'t': 1.5, 'time': 1748736000.0, 'power.0': 20, 'power.1': 0}\n" * 2, done.stderr


@pytest.mark.slow
def test_an_ordinary_program_passes_strict_mypy_and_a_misspelt_policy_does_not(tmp_path):
    (tmp_path / "right.py").write_text(PROGRAM)
    (tmp_path / "wrong.py").write_text(PROGRAM.replace("drop_oldest", "drop_oldst"))
    command = [sys.executable, "-m", "mypy", "--strict", "right.py", "wrong.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    misspelt = {f"wrong.py:{at}" for at, line in enumerate(PROGRAM.splitlines(), 1) if "drop_oldest" in line}
    assert set(re.findall(r"(\S+): error", done.stdout)) == misspelt, done.stdout + done.stderr


PATCHING = """
from unittest import mock
import kittiwake
with mock.patch("kittiwake.connect_sync") as fake:
    from kittiwake import testing
    assert not hasattr(kittiwake, "missing")
    print(kittiwake.connect_sync is fake)
print(kittiwake.connect_sync is fake)
"""


def test_a_patch_outlasts_the_lookup_of_other_names(tmp_path):
    done = run(PATCHING, tmp_path)
    assert done.stdout.split() == ["True", "False"], done.stderr
