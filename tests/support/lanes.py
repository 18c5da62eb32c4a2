"""Files and addresses for the lanes between machines."""

from click.testing import CliRunner

from actors.tools.commands.tls import tls
from cluster.config import LaneTls

OTHER_MACHINE = "127.0.0.2"
"""A connection to this address comes from 127.0.0.1, so its two ends count as different machines."""


def new_files(folder):
    assert CliRunner().invoke(tls, ["new", "--lanes", "--directory", str(folder)]).exit_code == 0
    return LaneTls(*(str(folder / name) for name in ("lanes-ca.pem", "lanes.pem", "lanes.key")))
