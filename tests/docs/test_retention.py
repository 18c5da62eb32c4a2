"""Every configuration that the project ships or shows limits its matched output."""

import re
import textwrap

import yaml

from cluster.config import load_config
from cluster.helpers.installation import CONFIGS
from tests.support.manual import DOCS

SECTION = re.compile(r"\boutput: (\{[^}]*\})|^( *)output:.*\n((?:\2 .*\n)+)", re.MULTILINE)
FILES = [*CONFIGS.rglob("*.yaml"), *DOCS.rglob("*.md"), DOCS.parent / "README.md"]


def outputs_in(path):
    text = re.sub(r"(?m)^( *)# ", r"\1", path.read_text(encoding="utf-8"))  # a commented section is an example too
    sections = [yaml.safe_load(flow or textwrap.dedent(block)) for flow, _, block in SECTION.findall(text)]
    return [one for one in sections if isinstance(one, dict) and "path" in one]


def test_every_shipped_output_has_a_retention():
    outputs = [(path.name, one) for path in FILES for one in outputs_in(path)]
    assert {"tutorial.md", "compose.yaml", "config-map.yaml", "local.yaml"} <= {name for name, _ in outputs}
    assert [(name, one) for name, one in outputs if not {"retention_age_s", "retention_bytes"} & one.keys()] == []


def test_the_output_without_a_configuration_file_has_a_retention():
    output = load_config(None).output
    assert (output.retention_age_s, output.retention_bytes) == (7 * 86_400, 8 << 30)
