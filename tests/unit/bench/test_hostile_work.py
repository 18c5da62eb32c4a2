"""The in-process hostile-client benchmark runs, and clients that exceed their credit are disconnected."""

import pytest

from bench import hostile_work


def test_it_reports_what_each_attack_takes(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(hostile_work, "SECONDS", 0.1)
    assert hostile_work.main() == 0
    filters, publications = capsys.readouterr().out.splitlines()
    assert filters.startswith("filters ")
    assert "% of a core" in filters
    assert publications.endswith("of a core over 0.1 s"), "nobody was cut off"
