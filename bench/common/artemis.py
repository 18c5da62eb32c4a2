"""Starts ActiveMQ Artemis as an MQTT broker with TLS, which syncs a message to its journal before the PUBACK."""

import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bench.common.brokers import RunningBroker
from bench.common.servers import LOOPBACK, RABBITMQ, find_program, serving, unused_port
from cluster.config import TlsFiles

VERSION = "2.56.0"
HOME = RABBITMQ.with_name(f"apache-artemis-{VERSION}")
_UNPACK = (
    *(
        "--batch-mode",
        "--quiet",
        "--strict-checksums",
        "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:unpack",
    ),
    f"-Dartifact=org.apache.activemq:apache-artemis:{VERSION}:tar.gz:bin",
)
_BROKER = """\
<configuration xmlns="urn:activemq"><core xmlns="urn:activemq:core">
  <name>bench</name>
  <security-enabled>false</security-enabled>
  <jmx-management-enabled>false</jmx-management-enabled>
  <max-disk-usage>100</max-disk-usage>
  <journal-type>NIO</journal-type>
  <journal-datasync>true</journal-datasync>
  <journal-sync-transactional>true</journal-sync-transactional>
  <journal-sync-non-transactional>true</journal-sync-non-transactional>
  <journal-pool-files>10</journal-pool-files>
  <acceptors><acceptor name="mqtt">tcp://{host}:{port}?protocols=MQTT;backlog=4096;handshake-timeout=0;\
sslEnabled=true;keyStoreType=PEM;keyStorePath={key_store}</acceptor></acceptors>
  <address-settings><address-setting match="#">
    <auto-delete-addresses>false</auto-delete-addresses>
  </address-setting></address-settings>
</core></configuration>
"""
"""Each topic is an address. By default, Artemis would delete the devices' addresses and create them again."""
_BOOTSTRAP = """\
<broker xmlns="http://activemq.apache.org/schema">
  <jaas-security domain="activemq"/>
  <server configuration="file:{settings}/broker.xml"/>
</broker>
"""


def fetch() -> None:
    """Unpack Artemis from Maven Central into HOME, unless it is there. Raises FileNotFoundError or RuntimeError."""
    if HOME.exists():
        return
    HOME.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=HOME.parent) as folder:  # an interrupted download leaves no partial HOME
        command = [find_program("mvn"), *_UNPACK, f"-DoutputDirectory={folder}"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"Maven cannot fetch Artemis:\n{done.stdout}{done.stderr}")
        Path(folder, HOME.name).rename(HOME)


@contextlib.contextmanager
def running_artemis(directory: str, tls: TlsFiles) -> Iterator[RunningBroker]:
    """Run the fetched broker with its data in a directory. Raises RuntimeError if it does not start."""
    port, settings = unused_port(), Path(directory, "etc")
    settings.mkdir()
    key_store = settings / "server.pem"
    key_store.write_text(Path(tls.key).read_text() + Path(tls.certificate).read_text())
    (settings / "broker.xml").write_text(_BROKER.format(host=LOOPBACK, port=port, key_store=key_store))
    (settings / "bootstrap.xml").write_text(_BOOTSTRAP.format(settings=settings))
    (settings / "management.xml").write_text('<management-context xmlns="http://activemq.apache.org/schema"/>')
    command = [
        *(find_program("java"), "-Xms1G", "-Xmx1G", "-XX:+AlwaysPreTouch"),
        *(f"-Dartemis.home={HOME}", f"-Dartemis.instance={directory}", f"-Dartemis.instance.etc={settings}"),
        *("-cp", HOME / "lib/artemis-boot.jar", "org.apache.activemq.artemis.boot.Artemis", "run"),
    ]
    with serving(command, (LOOPBACK, port), cwd=directory) as process:
        yield RunningBroker(port, [process.pid], process.pid)
