"""The benchmark of tables at a small size. It checks the delivered rows itself."""

import json

import pytest

from bench import tables


@pytest.mark.full
def test_every_library_is_measured(capsys):
    assert tables.main(["--rows", "1001", "--repeats", "1", "--json"]) == 0
    results = json.loads(capsys.readouterr().out)
    assert all("ratio" in results[f"{library} with times"] for library in tables.LIBRARIES)
