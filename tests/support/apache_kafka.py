"""One node of Apache Kafka from Maven Central, in KRaft mode and on loopback."""

import contextlib
import os
import subprocess

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from bench.common.servers import serving
from tests.support.brokers.listeners import free_ports
from tests.support.maven import jars
from tests.support.outside import needs_programs
from tests.support.waiting import WAIT_LIMIT_S

ARTIFACTS = "org.apache.kafka:kafka_2.13:4.4.0", "org.slf4j:slf4j-simple:1.7.36"
USER, PASSWORD = "sink", "only-for-this-test"
PARTITIONS = 2

_SETTINGS = """
process.roles=broker,controller
node.id=1
log.dirs={folder}/log
controller.quorum.voters=1@127.0.0.1:{controller}
controller.listener.names=CONTROLLER
inter.broker.listener.name=OPEN
listeners=OPEN://127.0.0.1:{port},LOGIN://127.0.0.1:{login},CONTROLLER://127.0.0.1:{controller}
advertised.listeners=OPEN://127.0.0.1:{port},LOGIN://127.0.0.1:{proxy}
listener.security.protocol.map=OPEN:PLAINTEXT,LOGIN:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
sasl.enabled.mechanisms=PLAIN
listener.name.login.plain.sasl.jaas.config=\
org.apache.kafka.common.security.plain.PlainLoginModule required user_{user}="{password}";
auto.create.topics.enable=false
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
log.cleaner.dedupe.buffer.size=4000000
"""


class KafkaNode:
    """`login_port` requires a login, and directs its clients to `proxy_port`, which the test must forward to it."""

    def __init__(self, folder):
        needs_programs("java")
        self._port, self.login_port, self.proxy_port, controller = free_ports(4)
        self.client_options = {"bootstrap.servers": f"127.0.0.1:{self._port}", "log_level": 0}
        self._java = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp", os.pathsep.join(jars(*ARTIFACTS))]
        self._file = folder / "server.properties"
        ports = {"port": self._port, "login": self.login_port, "proxy": self.proxy_port, "controller": controller}
        self._file.write_text(_SETTINGS.format(folder=folder, user=USER, password=PASSWORD, **ports))
        self._running = contextlib.ExitStack()
        formatting = ["kafka.tools.StorageTool", "format", "-t", "a2l0dGl3YWtlLXRlc3RzIQ", "-c", self._file]
        subprocess.run([*self._java, *formatting], check=True, timeout=WAIT_LIMIT_S)

    def start(self):
        self._running.enter_context(serving([*self._java, "kafka.Kafka", self._file], ("127.0.0.1", self._port)))

    def kill(self):
        self._running.close()

    def create_topic(self, topic, settings):
        admin = AdminClient(self.client_options)
        admin.create_topics([NewTopic(topic, PARTITIONS, 1, config=settings)])[topic].result(WAIT_LIMIT_S)

    def change_topic(self, topic, name, value):
        admin, entry = (
            AdminClient(self.client_options),
            ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET),
        )
        resource = ConfigResource("topic", topic, incremental_configs=[entry])
        admin.incremental_alter_configs([resource])[resource].result(WAIT_LIMIT_S)
