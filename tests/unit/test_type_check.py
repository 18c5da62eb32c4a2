"""Which of mypy's errors in a test count as an outdated use."""

import pytest

from tests.type_check import is_outdated_use


@pytest.mark.parametrize(
    ("code", "message", "line", "expected"),
    [
        ("attr-defined", '"Journal" has no attribute "write"; maybe "writes"?', "", True),
        ("attr-defined", '"type[Journal]" has no attribute "write"', "", True),
        ("attr-defined", 'Module has no attribute "LIMIT"', "", True),
        ("attr-defined", 'Module "cluster.view" has no attribute "View"', "", True),
        ("union-attr", 'Item "Journal" of "Journal | None" has no attribute "write"', "", True),
        ("call-arg", 'Unexpected keyword argument "sync" for "write" of "Journal"', "write(*rows, sync=True)", True),
        ("call-arg", 'Too many arguments for "write" of "Journal"', "write(2 * size, 1)", True),
        ("name-defined", 'Name "journal" is not defined', "", True),
        ("import-not-found", 'Cannot find implementation or library stub for module named "cluster.gone"', "", True),
        ("attr-defined", '"object" has no attribute "write"', "", False),
        ("attr-defined", 'Module "cluster.view" does not explicitly export attribute "os"', "", False),
        ("union-attr", 'Item "None" of "Journal | None" has no attribute "write"', "", False),
        ("union-attr", 'Item "Journal" of "Journal | Store" has no attribute "rows"', "", False),
        ("call-arg", 'Too many arguments for "write" of "Journal"', "write(*rows, 1)", False),
        ("arg-type", 'Argument 1 to "write" of "Journal" has incompatible type "str"', "", False),
    ],
)
def test_only_missing_names_and_arguments_count(code, message, line, expected):
    assert is_outdated_use(code, message, line, {"Journal"}) is expected
