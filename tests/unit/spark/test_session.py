"""The size of local Spark."""

import importlib
from pathlib import Path

import pytest

from cluster.errors import SparkError
from cluster.spark.java import Java, java_home

session = importlib.import_module("cluster.spark.session")  # the package's attribute of this name is the function


def test_local_spark_has_no_more_tasks_than_cores_or_than_its_heap_can_hold(monkeypatch):
    monkeypatch.setattr(session, "whole_cores", lambda: 64)
    for heap, tasks in {"1g": 8, "512m": 4, "2GB": 16, "1t": 64, "100m": 1}.items():
        assert session._local_master(heap) == f"local[{tasks}]"


def test_java_uses_the_temporary_folder_of_python(monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", "/var/my tmp")
    assert '-Djava.io.tmpdir="/var/my tmp"' in session._java_options(Java(Path(), 21))


def test_a_temporary_folder_that_runs_no_programs_is_named(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(Path, "chmod", lambda *_: None)  # `os.access` then answers as on a noexec mount
    with pytest.raises(SparkError, match=f"{tmp_path}.*TMPDIR"), java_home(Java(Path(), 21)):
        pass
