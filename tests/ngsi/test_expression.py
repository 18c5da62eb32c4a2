"""The Simple Query Language, on one entity."""

import pytest

from cluster.ngsi.changes import Update, apply
from cluster.ngsi.entity import Entity, parse_attributes
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.query import Expression, Query

ATTRIBUTES = {
    "t": {"value": 20, "metadata": {"accuracy": {"value": 0.5}}},
    "text": {"value": "20"},
    "colours": {"value": ["red", "light,green", 3]},
    "on": {"value": True},
    "nothing": {"value": None},
    "wind": {"value": {"speed": 3, "a.b": {"c": 1}}},
    "seen": {"type": "DateTime", "value": "2017-01-01T01:00:00+01:00"},
    "ns:name": {"value": "a" * 5000},
}
ENTITY = apply(Entity("", "/", "T", "E", {}), Update("append", parse_attributes(ATTRIBUTES, key_values=False)), 1)[
    0
].entity


def matches(**expression):
    return Query((), [], Expression(**expression)).matches(ENTITY)


def test_true_statements():
    statements = """
        t==20 t:20.0 t==10..20 t!=21..30 t==1,20 t>=2e1 t!='20' text=='20' text>'100' t;!absent;on==true; on!=1
        nothing nothing==null nothing!=1 colours==red colours=='light,green' colours>2 colours!=blue,4 colours~=^r.d
        wind.speed<4 wind.'a.b'.c==1 !wind.speed.x seen==2017-01-01 seen<2017-01-01T00:00:00.001Z
        dateCreated<2000-01-01 ns:name~=a$
    """
    for q in statements.split():
        assert matches(q=q), q
    assert matches(mq="t.accuracy<1;!t.unit")


def test_false_statements():
    statements = """
        t=='20' text==20 text>1 t>20 t==21..30 absent!=1 absent !t on==1 t==null colours!=red colours==light t~=20
        wind==3 wind.gust!=1 t==20;on==false seen=='2017-01-01T00:00:00.000Z' seen>2017-01-01 ns:name~=^(a+)+b
    """
    for q in statements.split():
        assert not matches(q=q), q
    assert not matches(mq="t.accuracy>1")


@pytest.mark.parametrize("q", ["t==", "==1", "t=1", "t;;on", "t==1..a", "t>1,2", "t>true", "t=='a", "t~=(", "t;" * 65])
def test_an_invalid_expression_is_refused(q):
    with pytest.raises(NgsiError, match="q"):
        matches(q=q)
