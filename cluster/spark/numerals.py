"""Defines *numeric text*, such as "90.0", which counts as a number in readings and in the pipeline's tables."""

from cluster.payloads.text import CODE

# These regular expressions must mean the same in Spark (Java) and in PyArrow (RE2).
_SPACE = r"[ \t-\r]*"
_EXACT = "|".join(
    rf"{str(2**53)[:at]}[0-{int(one) - 1}]\d{{{15 - at}}}" for at, one in enumerate(str(2**53)) if int(one)
)
"""The integers of 16 digits below 2**53, by the first digit in which they differ from it."""
DECIMAL = rf"\A{_SPACE}[+-]?((\d{{1,15}}(\.\d*)?|\.\d+)([eE][+-]?\d{{1,3}})?|{_EXACT}){_SPACE}\z"
"""Numeric text, except integers from 2**53, which a double may not hold."""
IDENTIFIER = rf"\A{_SPACE}({CODE.pattern}){_SPACE}\z"
"""Numeric text such as 0042, which is a number only if its attribute is declared as one."""
INTEGER = r"\A\s*[+-]?\d{1,19}\s*\z"
"""The text that an attribute which is declared as `long` may have."""
PRINTED_DOUBLE = r"-?(0|[1-9]\d{0,6})\.(0|\d{0,19}[1-9])(E-?\d{1,3})?"
"""How Spark prints a finite double, such as 28.0 or 1.0E7."""
