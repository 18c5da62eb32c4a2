"""Which names a token may have, and that its holder learns why a genuine token is refused."""

import time

import msgspec
import pytest

from cluster.messages import Users
from cluster.mqtt.reasons import Reason
from cluster.users.document import encode
from cluster.users.gate import Gate
from tests.support.mqtt.device import Device
from tests.support.mqtt.steps import in_cluster
from tests.support.users.tokens import NOW_S, token
from tests.unit.users.support import DOCUMENT, request, wrong

SPIFFE_ID = "spiffe://city.example/ns/air/sa/importer"


def login(password, document=DOCUMENT):
    gate = Gate(b"key")
    gate.install(Users(1, encode(document)))
    return gate.login(request("", password), 1000 * NOW_S)


@pytest.mark.parametrize(
    "name", ["system:serviceaccount:" + "n" * 22 + ":" + "a" * 21, "José Pérez", "o'neil@city.example"]
)
def test_a_token_may_have_any_name_that_a_certificate_may_have(name):
    assert login(token(sub=name)).permission.user == name


@pytest.mark.parametrize("name", ["ana+air@city.example", SPIFFE_ID])
def test_a_name_that_is_no_topic_level_must_be_listed(name):
    assert "without /, + and #" in login(token(sub=name)).reason
    listed = msgspec.structs.replace(DOCUMENT, users={name: DOCUMENT.users["eva"]})
    assert login(token(sub=name), listed).permission.user == name


def test_only_the_holder_of_a_genuine_token_learns_that_it_lacks_an_audience():
    genuine = token(aud=None)
    assert "has no `aud` claim" in login(genuine).reason
    assert wrong(login(genuine.rpartition(".")[0] + "." + token().rpartition(".")[2]))


def test_an_mqtt_client_learns_that_its_token_is_too_large():
    groups = [f"{number:036}" for number in range(170)]

    async def body(cluster, port, _):
        await cluster.admin.users(encode(DOCUMENT))
        password = token(iat=None, exp=time.time() + 600, groups=groups).encode()
        answer = (await Device().connect(port, username="x", password=password)).answer
        assert (answer.reason, "8192 bytes" in answer.properties.reason_string) == (Reason.PACKET_TOO_LARGE, True)

    in_cluster(body)
