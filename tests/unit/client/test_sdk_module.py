"""The `kittiwake` module exports everything that applications need."""

import inspect
import re
import subprocess
import sys

import kittiwake

import cluster
import cluster.client


def run(code, directory):
    return subprocess.run([sys.executable, "-c", code], cwd=directory, capture_output=True, text=True)


def test_it_has_all_that_the_packages_behind_it_offer():
    assert set(kittiwake.__all__) >= {*cluster.__all__, *cluster.client.__all__, "ConfigError"}
    assert all(getattr(kittiwake, name) is getattr(cluster, name) for name in cluster.__all__)


def test_what_its_functions_take_and_return_can_be_named():
    others = {"Any", "AsyncIterable", "Iterable", "Literal", "Mapping", "None", "Random"}
    others |= {"Unpack", "AnyRuleKeywords"}  # types of keyword arguments, which callers never instantiate
    missing = set()
    for name in kittiwake.__all__:
        offered = getattr(kittiwake, name)
        members = inspect.getmembers(offered, inspect.isfunction) if inspect.isclass(offered) else [(name, offered)]
        for member, function in members:
            if not member.startswith("_") and inspect.isfunction(function):
                words = re.findall(r"\b[A-Z]\w+", " ".join(map(str, function.__annotations__.values())))
                missing |= {(f"{name}.{member}", word) for word in words if word not in {*kittiwake.__all__, *others}}
    assert not missing


def test_a_file_that_hides_its_package_is_named(tmp_path):
    (tmp_path / "cluster.py").write_text("from kittiwake import connect\n")
    done = run("import kittiwake", tmp_path)
    assert done.returncode == 1
    hiding = tmp_path / "cluster.py"
    why = f"{hiding} hides the package `cluster`, which kittiwake needs: give it another name"
    assert done.stderr.splitlines()[-1] == f"ImportError: {why}"


def test_it_needs_neither_ray_nor_numpy(tmp_path):
    done = run("import sys, kittiwake; print([n for n in ('ray', 'numpy', 'yaml') if n in sys.modules])", tmp_path)
    assert done.stdout == "[]\n"
