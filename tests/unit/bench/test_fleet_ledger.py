"""The fleet's ledger finds each planted fault, and accepts what MQTT permits."""

import pytest

from bench.fleet.ledger import FleetLedger
from bench.fleet.traffic import Message, Profile


def verdict_of(script, *, qos=1, persistent=True, kind="reading"):
    """Play a script between the sender `s` and the receiver `r`, which start online. The will of `s` is `W`.

    `+a` sends the payload `a` with an acknowledgement, `?a` without one, and `!a` with a refusal. `a` receives it,
    and `*a` does so with DUP.
    """
    ledger = FleetLedger()
    ledger.register(Profile("s", 4, True, qos, (), will=Message("will", "s", "t", b"W")), "r")
    ledger.register(Profile("r", 4, persistent, 1, ()), "")
    for word in f"new:s new:r {script}".split():
        verb, _, client = word.partition(":")
        if verb in ("new", "resume"):
            ledger.connecting(client)
            ledger.accepted(client, verb == "resume")
            ledger.online(client)
        elif verb in ("drop", "cut"):
            ledger.offline(client, is_cut=verb == "cut")
        elif word == "resend":
            ledger.entries[-1].transmissions += 1
        elif word == "stray":
            ledger.received("r", "other", b"a")
        elif word[0] in "+?!":
            entry = ledger.sent("s", "r", Message(kind, "s", "t", word[1:].encode()))
            entry.reply = {"+": "acknowledged", "!": "refused"}.get(word[0])
        else:
            ledger.received("r", "t", word.lstrip("*").encode(), dup=word[0] == "*")
    return ledger.verdict()


@pytest.mark.parametrize(
    ("script", "options", "faults"),
    [
        ("+a +b +c a c", {}, "lost"),
        ("+a +b +a a b", {}, "lost"),
        ("drop:r +a resume:r", {}, "lost"),
        ("+a", {"persistent": False}, "lost"),
        ("+a +b b drop:r new:r", {"persistent": False}, "lost"),
        ("?a", {"qos": 0}, "lost"),
        ("?a ?b b drop:s", {"qos": 0}, "lost"),
        ("+a +b b drop:r", {}, "lost"),
        ("+a a a", {}, "duplicated"),
        ("+a a *a", {}, "duplicated"),
        ("+a a drop:r resume:r a", {}, "duplicated"),
        ("+a a drop:r resume:r *a *a", {}, "duplicated"),
        ("+a resend a a a", {}, "duplicated"),
        ("?a a drop:r resume:r *a", {"qos": 0}, "duplicated_qos0"),
        ("+a a drop:r new:r *a", {"persistent": False}, "duplicated"),
        ("+a +b +c b c a", {}, "reordered"),
        ("+a +b +a a a b", {}, "reordered"),
        ("+a drop:s resume:s +b b a", {}, "reordered"),
        ("?a ?b b a", {"qos": 0}, "reordered"),
        ("+a x", {}, "lost altered"),
        ("stray", {}, "unexpected"),
        ("drop:r new:r", {}, "lost_sessions"),
        ("W", {}, "unexpected"),
        ("cut:s", {}, "lost"),
        ("drop:s W resume:s cut:s", {}, "lost"),
        ("cut:s W W", {}, "duplicated"),
        ("cut:s resume:s +a a W", {}, "reordered"),
    ],
)
def test_a_planted_fault_is_found(script, options, faults):
    assert verdict_of(script, **options).faults == dict.fromkeys(faults.split(), 1)


@pytest.mark.parametrize(
    ("script", "options", "counted"),
    [
        ("+a a", {}, "delivered"),
        ("+a resend a a", {}, "redelivered"),
        ("+a +b +a a b drop:r resume:r *b a", {}, "redelivered"),
        ("?a drop:s", {}, "excused"),
        ("?a drop:s", {"qos": 0}, "excused"),
        ("drop:r +a new:r", {"persistent": False}, "excused"),
        ("drop:r +a", {}, "queued"),
        ("!a +b b", {}, "refused"),
        ("cut:s W resume:s +a a", {}, "wills"),
        ("cut:s resume:s ?a a W", {"qos": 0}, "wills"),
        ("drop:s W", {}, "unplanned_wills"),
        ("drop:s resume:s", {}, "reconnects"),
    ],
)
def test_permitted_behaviour_is_only_counted(script, options, counted):
    verdict = verdict_of(script, **options)
    assert (verdict.faults, verdict.counts[counted]) == ({}, 1)


def test_the_verdict_names_a_lost_command():
    verdict = verdict_of("+ON", kind="command")
    assert verdict.by_kind["lost", "command"] == 1
    assert str(verdict).endswith("lost: command MessageKey(receiver='r', topic='t', payload=b'ON')\nFAILED")
