"""The size of local Spark."""

import importlib

session = importlib.import_module("cluster.spark.session")  # the package's attribute of this name is the function


def test_local_spark_has_no_more_tasks_than_cores_or_than_its_heap_can_hold(monkeypatch):
    monkeypatch.setattr(session, "whole_cores", lambda: 64)
    for heap, tasks in {"1g": 8, "512m": 4, "2GB": 16, "1t": 64, "100m": 1}.items():
        assert session._local_master(heap) == f"local[{tasks}]"
