"""Tests of publish and receive permissions, checked against the reference filter evaluator."""

import random
import struct

import msgspec
import pytest

from cluster.errors import FilterError, NotPermittedError
from cluster.language import DEFAULT_LIMITS, Filter, as_filter, normal_matches, parse
from cluster.language.evaluate import evaluate
from cluster.language.normal import NormalForm
from cluster.language.tree import Tree
from cluster.users.document import Limits
from cluster.users.permission import EVERYTHING_ALLOWED, Permission
from tests.support.rules.filters import filters, near_values, random_attributes
from tests.unit.users.support import permission

pack = msgspec.msgpack.encode
unpack = msgspec.msgpack.decode


# Receiving --------------------------------------------------------------------------------------------------------


def joined_form(own: Permission, tree: Tree) -> tuple[NormalForm, FilterError | None]:
    """Return (normal form, None) for the filter combined with the permission, or ((), error) if it is rejected."""
    try:
        return own.joined(tree, DEFAULT_LIMITS), None
    except FilterError as error:
        return (), error


def allowed_filters(seed: int) -> list[Filter]:
    """Return random filters that are small enough to use in a role."""
    return [each for each in filters(seed, 60, 2) if len(each.normal_form) <= 16][:12]


@pytest.mark.slow(after=2)
@pytest.mark.full
@pytest.mark.parametrize("seed", range(4))
def test_a_subscription_gets_what_it_asks_for_and_the_permission_allows(seed: int) -> None:
    """This holds for subscriptions that use `not`, `or` and `is not true`, and for absent and null attributes."""
    rng = random.Random(seed)
    matched = joined = refused = 0
    for each in allowed_filters(seed):
        own = permission(receive=each.text)
        for wanted in filters(1000 + seed, 80, 1 + seed):
            form, error = joined_form(own, wanted.tree)
            if error is not None:
                refused += 1
                assert "this user" in error.reason
                if error.limit is not None:
                    continue
            joined += 1
            for near in (each.normal_form, wanted.normal_form, *([form] if form else [])):
                attributes = near_values(near, rng) if rng.random() < 0.7 else random_attributes(rng)
                expected = evaluate(each.tree, attributes) is True and evaluate(wanted.tree, attributes) is True
                matched += expected
                assert normal_matches(form, attributes) is expected, (each.text, wanted.text, attributes)
                assert own.admits(pack(attributes)) is (evaluate(each.tree, attributes) is True)
    assert joined > 300
    assert refused > 10
    assert matched > 100


def test_nothing_in_a_subscription_opens_the_permission() -> None:
    own = permission(receive="district == 3")
    refused = 0
    for spelling in (
        *("x == 1 or district == 4 or true", "not (district == 3)", "(district == 3) is not true", "missing district"),
        {"op": "or", "of": [{"op": "true"}, {"op": "==", "attribute": "district", "value": 4}]},
    ):
        form, error = joined_form(own, as_filter(spelling).tree)
        if error is not None:
            refused += 1
            assert error.reason == "never true: this user receives only district == 3"
        for district in (4, "3", True, None):
            assert not normal_matches(form, {"district": district, "x": 1})
        assert not normal_matches(form, {"x": 1})
    assert refused == 3


def test_a_refused_subscription_names_the_permission() -> None:
    own = permission(receive="district == 3 and public == true")
    with pytest.raises(FilterError) as raised:
        own.joined(parse("district == 4").tree, DEFAULT_LIMITS)
    assert raised.value.reason == "never true: this user receives only district == 3 and public == true"
    with pytest.raises(FilterError, match="never true: this user receives nothing"):
        permission().joined(None, DEFAULT_LIMITS)

    many = " and ".join(f"({' or '.join(f'{name}{number} == 1' for number in range(10))})" for name in "ab")
    either = permission(receive="c == 1 or d == 1")
    with pytest.raises(FilterError) as raised:
        either.joined(parse(many).tree, DEFAULT_LIMITS)
    assert raised.value.limit == 128
    assert raised.value.reason.endswith("more than 128 conjunctions, together with this user's permission")
    wider = permission(receive="c == 1 or d == 1", limits=Limits(conjunctions=None))
    assert len(wider.joined(parse(many).tree, DEFAULT_LIMITS)) == 200


def test_without_a_filter_all_that_is_allowed_comes() -> None:
    form = permission(receive="district == 3").joined(None, DEFAULT_LIMITS)
    assert normal_matches(form, {"district": 3})
    assert not normal_matches(form, {"district": 4})
    assert permission(receive="all").joined(None, DEFAULT_LIMITS) == ((),)


def test_the_name_of_the_user_is_a_value_and_nothing_else() -> None:
    text = 'owner == "{user}" or topic starts_with "u/{user}/" or friend in ("x", "{user}")'
    own = permission("a.b@c_d", receive=text)
    assert own.receives == 'owner == "a.b@c_d" or topic starts_with "u/a.b@c_d/" or friend in ("x", "a.b@c_d")'
    assert own.admits(pack({"owner": "a.b@c_d"}))
    assert own.admits(pack({"topic": "u/a.b@c_d/1"}))
    assert own.admits(pack({"friend": "a.b@c_d"}))
    assert not own.admits(pack({"owner": "{user}"}))
    assert not own.admits(pack({"topic": "u/aXb@c_d/1"}))


def test_a_filter_that_no_publication_of_this_user_can_meet_allows_nothing() -> None:
    only_lab = 'owner == "{user}" and owner == "lab"'
    assert permission("lab", receive=only_lab).admits(pack({"owner": "lab"}))
    other = permission("pza", receive=only_lab)
    assert not other.admits(pack({"owner": "lab"}))
    assert other.receives == "none"


def test_equal_permissions_allow_the_same() -> None:
    assert permission(receive="a == 1") == permission(receive="a == 1")
    for other in (
        *(
            permission("lab", receive="a == 1"),
            permission(receive="a == 2"),
            permission(receive="a == 1", publish="all"),
        ),
        permission(receive="a == 1", limits=Limits(connections=1)),
    ):
        assert permission(receive="a == 1") != other
    assert permission(set={"a": 1}) != permission(set={"a": True})


# Publishing -------------------------------------------------------------------------------------------------------


def test_the_values_set_by_the_role_override_those_of_the_client() -> None:
    own = permission(set={"station": "station {user}", "floor": 3, "indoors": None}, publish="all")
    written = own.published(pack({"station": "forged", "no2": 41.5}))
    assert unpack(written) == {"station": "station pza", "no2": 41.5, "floor": 3, "indoors": None}


@pytest.mark.parametrize("count", [0, 13, 14, 15, 16, 94])
def test_what_the_role_sets_is_added_to_a_map_of_any_size(count: int) -> None:
    values, own = {f"a{n}": n for n in range(count)}, {"station": "pza", "floor": 3}
    assert permission(set=own, publish="all").published(pack(values)) == pack(values | own)


def test_an_attribute_given_twice_does_not_pass_a_second_value_on() -> None:
    twice = b"\x83" + pack("kind") + pack("noise") + pack("station") + pack("forged") + pack("kind") + pack("air")
    filtered = permission(publish='kind == "air"').published(twice)
    assert filtered == pack({"kind": "air", "station": "forged"})
    other_way = (
        twice.replace(pack("noise"), pack("x")).replace(pack("air"), pack("noise")).replace(pack("x"), pack("air"))
    )
    with pytest.raises(NotPermittedError):
        permission(publish='kind == "air"').published(other_way)
    assert permission(set={"station": "pza"}, publish="all").published(twice) == pack({"kind": "air", "station": "pza"})


def test_other_values_stay_as_they_are_to_the_byte() -> None:
    own = permission(set={"s": "pza"}, publish="exists n")
    numbers: list[bytes] = [
        *(pack(value) for value in (0, -1, 2**63, 2**64 - 1, -(2**63), 0.1, -0.0, 1e300, 2.0**53, True)),
        *(b"\xca" + struct.pack(">f", 0.1), b"\xd3" + struct.pack(">q", 5), b"\xcf" + struct.pack(">Q", 5)),
        *(pack("é" * 40), b"\xdb\0\0\0\x01a", pack(None)),
    ]
    for value in numbers:
        assert own.published(b"\x81" + pack("n") + value) == b"\x82" + pack("n") + value + pack("s") + pack("pza")


def test_the_head_of_the_map_grows_with_it() -> None:
    own = permission(set={"s": "pza"}, publish="all")
    for count in (15, 16, 255):
        attributes = {f"a{number}": number for number in range(count)}
        assert unpack(own.published(pack(attributes))) == attributes | {"s": "pza"}


def test_what_the_user_may_not_publish_is_refused_with_the_reason() -> None:
    own = permission(publish='kind == "air" and station == "{user}"', set={"station": "{user}"})
    assert unpack(own.published(pack({"kind": "air", "station": "lab"})))["station"] == "pza"
    for attributes in ({"kind": "noise"}, {}, {"kind": None}, {"kind": ["air"]}):
        with pytest.raises(NotPermittedError) as raised:
            own.published(pack(attributes))
        if attributes != {"kind": ["air"]}:
            assert raised.value.reason == 'permission: this user publishes only kind == "air" and station == "pza"'
    with pytest.raises(NotPermittedError, match="permission: this user publishes nothing"):
        permission().published(pack({}))


@pytest.mark.parametrize(
    "payload", [b"", b"\xc1", b"\x90", b"\x81\xa1a", b"\x81\xa1a\x01\x01", b"\x81\x01\x01", b"\x91" * 5000]
)
def test_what_is_no_publication_is_refused(payload: bytes) -> None:
    for own in (permission(publish="exists a"), permission(set={"a": 1}, publish="all")):
        with pytest.raises(NotPermittedError, match="malformed: "):
            own.published(payload)
    assert not permission(receive="exists a or missing a").admits(payload)


def test_who_may_do_everything_costs_nothing() -> None:
    payload = b"whatever it is"
    assert EVERYTHING_ALLOWED.published(payload) is payload
    assert EVERYTHING_ALLOWED.admits(payload)
    assert EVERYTHING_ALLOWED.unrestricted_receive
    assert EVERYTHING_ALLOWED.unrestricted_publish
    form = parse(" and ".join(f"({' or '.join(f'{name}{number} == 1' for number in range(10))})" for name in "abc"))
    assert EVERYTHING_ALLOWED.joined(form.tree, DEFAULT_LIMITS) == form.normal_form
