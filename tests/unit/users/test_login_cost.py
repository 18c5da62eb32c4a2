"""What a device's login computes for its role."""

from cluster.users.document import Role
from cluster.users.permission import Permission
from tests.unit.mqtt.cost_support import calls_of

DEVICE = Role(publish='topic matches "devices/{user}/#"', receive='topic == "devices/{user}/set"')


def test_a_further_user_of_a_role_takes_few_calls_and_shares_its_reserved_names() -> None:
    users = [Permission("lamp-1", "device", DEVICE)]
    assert calls_of(lambda: users.append(Permission("lamp-2", "device", DEVICE))) <= 90
    assert users[0]._rights.reserved is users[1]._rights.reserved


def test_what_is_derived_on_first_use_belongs_to_its_user_and_is_derived_once() -> None:
    first, second = (Permission(name, "device", DEVICE) for name in ("lamp-1", "lamp-2"))
    assert first.result_grant() != second.result_grant()
    assert first.results is first.results
    keys = [one.replacing_key("devices/lamp-1/a", is_mqtt=False) for one in (first, second)]
    assert keys == ["devices/lamp-1/a", "#lamp-2/devices/lamp-1/a"]
