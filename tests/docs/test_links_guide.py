"""The YAML examples of the pages on links and bursting are valid."""

import yaml

from actors.broker.edge.privacy_file import PrivacyFile
from autoscaler.policy_file import policy_of
from cluster.users.editing import NEW_FILE
from tests.autoscale.burst import POLICY
from tests.support.manual import blocks, page


def test_the_role_is_the_supplied_one_and_the_rules_are_valid(tmp_path):
    roles, rules = blocks(page("how-to/link-clusters.md"), "yaml")
    assert yaml.safe_load(roles)["roles"]["link"] == yaml.safe_load(NEW_FILE)["roles"]["link"]
    (tmp_path / "share.yaml").write_text(rules)
    assert PrivacyFile(tmp_path / "share.yaml", needs_section=True).settings.without == ("owner",)


def test_the_partners_are_valid():
    (burst,) = blocks(page("how-to/burst.md"), "yaml")
    assert [one.name for one in policy_of((POLICY % 4 + burst).encode()).burst.partners] == ["valencia", "sevilla"]
