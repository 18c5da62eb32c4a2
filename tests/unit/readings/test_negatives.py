"""Negative numbers as accounting programs write them."""

import pytest

from cluster.readings.tabular import CsvFile


@pytest.mark.parametrize("cells", [("20.2-", "1.5"), ("(20.2)", "1.5"), ("20,2-", "1,5"), ("(20,2)", "1,5")])
def test_a_trailing_minus_and_parentheses_are_negative_and_reported(tmp_path, cells):
    (tmp_path / "a.csv").write_text(f"truck;temp;phone\na;{cells[0]};(030) 1\nb;{cells[1]};12-13\nTotal;3;\n")
    table = CsvFile(tmp_path / "a.csv")
    assert [(one["temp"], one["phone"]) for one in table] == [(-20.2, "(030) 1"), (1.5, "12-13")]
    assert "temp is read as a negative number" in table.report.notes
