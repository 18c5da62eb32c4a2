"""The machine's locale does not change what a filter selects."""

import os
import sys

import pytest

from cluster import spark
from tests.support.processes import printed


@pytest.mark.slow
def test_lower_is_the_same_in_a_turkish_locale():
    code = f"from {spark.__name__} import session\n"
    code += """print(ascii(session("locale", master="local[1]").sql("select lower('KADIKÖY')").first()[0]))"""
    turkish = os.environ | {"JAVA_TOOL_OPTIONS": "-Duser.language=tr -Duser.country=TR"}
    assert printed([sys.executable, "-c", code], environment=turkish).strip() == ascii("KADIKÖY".lower())
