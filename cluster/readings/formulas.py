"""Keeps text from being run as a formula when a spreadsheet opens a CSV file."""

import re

# In many locales spreadsheets split at semicolons and ignore the quotes, so a cell can start after any separator.
_FORMULA = re.compile(r"""(^|[;,])(?=[\s"]*[-=+@－＝＋＠])""")
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")


def text_cell(text: str) -> str:
    """Insert an apostrophe wherever a spreadsheet could see a formula, and replace control characters with spaces."""
    return _FORMULA.sub(r"\1'", _CONTROLS.sub(" ", text))
