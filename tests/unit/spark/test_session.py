"""The size of local Spark, and the versions that a session needs."""

import importlib
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster.errors import SparkError
from cluster.spark import follow, read, read_table, register
from cluster.spark.java import Java, java_home

session = importlib.import_module("cluster.spark.session")  # the package's attribute of this name is the function


def test_local_spark_has_no_more_tasks_than_cores_or_than_its_heap_can_hold(monkeypatch):
    monkeypatch.setattr(session, "whole_cores", lambda: 64)
    for heap, tasks in {"1g": 8, "512m": 4, "2GB": 16, "1t": 64, "100m": 1}.items():
        assert session._local_master(heap) == f"local[{tasks}]"


def test_java_uses_the_temporary_folder_of_python(monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", "/var/my tmp")
    assert '-Djava.io.tmpdir="/var/my tmp"' in session._java_options()


def test_a_temporary_folder_that_runs_no_programs_is_named(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(Path, "chmod", lambda *_: None)  # `os.access` then answers as on a noexec mount
    with pytest.raises(SparkError, match=f"{tmp_path}.*TMPDIR"), java_home(Java(Path())):
        pass


def test_an_older_pyspark_is_refused_before_java_starts(monkeypatch):
    monkeypatch.setattr("pyspark.__version__", "4.2.1")
    with pytest.raises(SparkError, match=r"pyspark is version 4\.2\.1; upgrade it to 4\.3 or later"):
        session.session("old", java="/nowhere")


@pytest.mark.parametrize(
    ("spark", "java", "refusal"),
    [
        ("3.5.1-amzn-0", "17.0.9", "Spark is version 3.5.1-amzn-0; upgrade it"),
        ("4.3.0", "21.0.4", "runs on Java 21.0.4; start it with Java 25"),
        ("4.10.0", "25.0.2", "runs on Java 25.0.2, which corrupts data"),
    ],
)
@pytest.mark.parametrize("use", [read, read_table, follow, lambda spark, _: register(spark)])
def test_a_session_of_an_older_spark_or_java_is_refused(spark, java, refusal, use):
    own = Mock(version=spark, _jvm=Mock(**{"System.getProperty.return_value": java}))
    with pytest.raises(SparkError, match=refusal):
        use(own, "out")
