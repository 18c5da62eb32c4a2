"""Tests of stray quotes, identifiers that resemble huge numbers, and summary rows in CSV files."""

import pytest

from cluster.readings import CsvFile, TableOptions
from cluster.readings import rows as row_parser


@pytest.fixture
def read(tmp_path):
    def read(text, **options):
        path = tmp_path / "a.csv"
        path.write_text(text, encoding="utf-8", newline="")
        source = CsvFile(path, TableOptions(**options))
        rows = [tuple(one.values()) for one in source]
        return rows, [
            str(one).removeprefix("a.csv:") for one in (*source.report.troubles, *source.report.notes.values())
        ]

    return read


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("last", "name"), [("d,4", "d"), ('"d",4', "d"), ('"d, e",4', "d, e"), ('pipe 12",4', 'pipe 12"'), ('"",4', None)]
)
def test_an_unclosed_quote_costs_only_its_own_line(read, last, name, line_end):
    rows, messages = read(line_end.join(["station,no2", "a,1", '"b,2', "c,3", last, "f,5", ""]))
    assert rows == [("a", 1), ("c", 3), (name, 4) if name else (4,), ("f", 5)]
    assert [one.removesuffix(" on this line") for one in messages] == ["3: a quote is opened and not closed"]


def test_an_unclosed_quote_in_the_last_column_of_a_quoted_table(read):
    rows, messages = read('no2;note\n1;"ok"\n2;"cut off\n3;"ok"\n4;"also cut\n5;"ok"\n')
    assert rows == [(1, "ok"), (3, "ok"), (5, "ok")]
    assert [one[:2] for one in messages] == ["3:", "5:"]


def test_stray_quotes_that_are_blocks_apart(read):
    middle = "".join(f"station {number},{number}\n" for number in range(4000))
    rows, messages = read(f'station,no2\na,1\n"b,2\n{middle}"c",3\n')
    assert (len(rows), rows[-1], len(messages)) == (4002, ("c", 3), 1)


def test_a_cell_may_span_lines(read):
    rows, messages = read('no2,note,site\n1,"first\n\nsecond ""quoted""" ,a\n2,plain,b\n')
    assert (rows, messages) == ([(1, 'first\n\nsecond "quoted"', "a"), (2, "plain", "b")], [])


def test_a_cell_that_may_hold_other_rows_is_reported(read):
    rows, messages = read('station,state\na,on\nb,"off\nc,on\nd,off"\ne,on\n')
    assert len(rows) == 3
    assert messages == ["3: a quote joins this line and the next 2 into one row; is it a stray quote?"]


@pytest.mark.parametrize("identifier", ["3e99999", "3E400", "1.5e999", "7e-99999", "89340121000012345678901"])
@pytest.mark.parametrize("words", [[], ["unavailable"]])
def test_an_identifier_beyond_the_range_of_numbers_keeps_its_row(read, identifier, words):
    cells = ["4", "5.5", "7", *words, identifier]
    rows, messages = read("entity,state\n" + "".join(f"e,{cell}\n" for cell in cells))
    assert [state for _, state in rows] == [4, 5.5, 7, *words, identifier]
    assert f"is published as text: '{identifier}'" in messages[-1]


@pytest.mark.parametrize(
    "footer",
    [
        "Total,,3.5",
        "TOTAL:,,3.5\n,,\n\n",
        ",Total,3.5",
        "Grand Total,all,3.5",
        "Total (2 rows),,3.5",
        "Summe,,=SUM(C2:C3)",
        "Total,3.5",
        "Total,,€3.5",
        "Min,,1.5\nMax,,2\nAverage,,1.75",
        "Total,,3.5\n\nSource: city council,,",
    ],
)
def test_summary_rows_at_the_end_are_left_out_and_reported(read, footer):
    rows, messages = read(f"station,kind,no2\n28,UT,1.5\n29,UF,2\n{footer}")
    assert rows == [(28, "UT", 1.5), (29, "UF", 2)]
    assert len(messages) == 1
    assert messages[0].startswith("4: the row ")


def test_a_total_does_not_change_the_type_of_a_column(read):
    assert read("station,no2\n28,1.5\nTotal,1.5\n")[0] == [(28, 1.5)]
    assert read("station,no2\nroof,1\npark,2\nTotal,3\n")[0] == [("roof", 1), ("park", 2)]


def test_subtotals_between_readings_are_left_out(read):
    rows, messages = read("time,no2\n2026-03-01,1\nTotal,1\n2026-04-01,2\nSubtotal,2\n2026-05-01,3\n")
    assert [no2 for _, no2 in rows] == [1, 2, 3]
    assert messages[0].endswith("(2 times)")


@pytest.mark.parametrize(
    "table",
    [
        "station,no2\nShell,1\nTotal,2\nRepsol,3\n",
        "kind,no2\nfine,1\ntotal,2\nfine,3\ntotal,4\n",
        "station,time,no2\nShell,2026-03-01,1\nTotal,2026-03-01,2\n",
        "owner,no2\nAnna,1\nMax,2\n",
        "station,no2\nTotal,1\n",
        "station,no2\n3rd Avenue,1\nMedia,2\nPark,3\n",
        "total,mean\n1,2\n3,4\n",
        "station,no2\nShell,1\nTotal Oil,2\n",
    ],
)
def test_readings_that_resemble_totals_are_published_in_order(read, table):
    rows, messages = read(table)
    assert ([",".join(map(str, row)) for row in rows], messages) == (table.splitlines()[1:], [])


def test_totals_can_be_kept(read):
    assert read("station,no2\nShell,1\nTotal,2\n", keep_totals=True) == ([("Shell", 1), ("Total", 2)], [])


def test_a_total_at_the_end_of_a_long_file(read):
    rows, messages = read("station,no2\n" + "some station,1\n" * 5000 + "Total,5000\n")
    assert (len(rows), messages[0][:5]) == (5000, "5002:")


@pytest.mark.parametrize("footer", ["Total,", "Total March,3", "Totals for 2026,3", "Monthly total,3", "Sum of no2,3"])
def test_a_longer_label_in_a_column_of_dates_is_a_summary(read, footer):
    rows, messages = read(f"time,no2\n2026-03-01,1\n2026-03-02,2\n{footer}\n")
    assert ([no2 for *_, no2 in rows], messages[0][:10]) == ([1, 2], "4: the row")


def test_many_unclosed_quotes_do_not_each_parse_the_rest_of_the_file(read, monkeypatch):
    parsed, parse = [], row_parser._parse
    monkeypatch.setattr(row_parser, "_parse", lambda lines, *more: parsed.append(len(lines)) or parse(lines, *more))
    rows, messages = read("station,no2\na,1\n" + 'b",x,"2\nc,3\n' * 300)
    assert (len(rows), [one[:2] for one in messages[:2]]) == (301, ["3:", "5:"])
    assert sum(parsed) < 20 * 600
