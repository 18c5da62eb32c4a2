"""Tests the console's server: access control, tracing a publication, filter previews and problem detection."""

import asyncio
import json
import shlex

import msgspec
import pytest
import yaml

from actors.broker.storage.users_file import write_users
from actors.services.web.console import health, publications, trying
from actors.services.web.console.devices import DevicesScreen
from actors.services.web.console.key import new_key
from actors.services.web.console.overview import cluster_screen, sample_of, size_screen
from actors.services.web.console.sharing import SharedAnswers
from autoscaler.controller import Entry
from autoscaler.decision import Decision, LayerDecision
from cluster.health.verdict import broker_faults
from cluster.language import parse
from cluster.output.disk import LocalDisk
from cluster.output.rows import Row
from cluster.testing import LocalCluster
from cluster.users.secrets import stored_password, stored_secret
from tests.support.cluster.coordinator import Control, layers
from tests.support.output.written_rows import write_rows
from tests.web.console_site import console_of
from tests.web.support import set_users

REQUESTS = ("about", "status", "overview", "size", "clients", "try", "listen", "find", "why")
REQUESTS += ("health", "sinks", "sink-test", "sink-resend")


async def way(console, client, offset=None, **others):
    """Trace a publication. Return the stage where it stopped (or the last one), its state and the explanation."""
    found = (await console.ask("why", client=client, row=None if offset is None else [0, offset], **others))["way"]
    stop, state = next((one for one in found["stops"] if one[1] != "passed"), found["stops"][-1])
    return f"{stop} {state}: {found['text']}"


@pytest.mark.full
async def test_nothing_is_answered_without_the_key_and_the_cluster_cannot_be_scaled_with_it(tmp_path):
    async with console_of(tmp_path) as console:
        for name in REQUESTS:
            for token in ("", "ключ", console.key[:-1]):
                assert (await console.ask(name, 401, token)).keys() == {"error", "users"}
        assert "no users" in (await console.ask("login", 401, user="boss", password="any"))["error"]
        headers = {"Authorization": f"Bearer {console.key}"}
        for name in ("scale", "abort", "autoscaler", "users"):
            assert (await console.http.post(f"/cluster/{name}", headers=headers)).status == 404
        for junk in (b"[", b'{"text": "\xff"}', b'{"text": "\\ud800"}', b"[" * 9_999, b'{"other": 1}'):
            assert (await console.http.post("/cluster/try", data=junk, headers=headers)).status == 400
        for line in ("{", '{"a": NaN}', '{"a": "\\ud800"}', '{"attributes": {}, "publisher": "a"}'):
            await console.ask("why", 400, line=line, client="lab")
        assert "no row 7" in (await console.ask("why", 503, row=[0, 7]))["error"]
        await console.ask("status", token=new_key(console.config))
        await console.ask("status", 401)
        assert (tmp_path / "console.key").stat().st_mode & 0o777 == 0o600
        (tmp_path / "console.key").write_text("")
        await console.ask("status", 401, "")


async def test_the_key_has_a_header_of_its_own_and_leaves_authorization_to_a_proxy(tmp_path):
    async with console_of(tmp_path) as console:
        for token, status in ((console.key, 200), ("wrong", 403), ("", 403)):
            headers = {"Authorization": "Basic YW5hOnNlY3JldA==", "X-Kittiwake-Token": token}
            answer = await console.http.post("/cluster/status", headers=headers)
            assert answer.status == status
            assert "WWW-Authenticate" not in answer.headers


@pytest.mark.full
async def test_a_login_follows_its_role_and_ends_with_its_user(tmp_path, monkeypatch):
    set_users(tmp_path)
    async with console_of(tmp_path) as console:

        async def log_in(user="boss", password="ssob", status=200):
            answer = await console.ask("login", status, "", user=user, password=password)
            return answer.get("token") or answer["error"]

        assert await log_in("nobody", status=401) == await log_in(password="wrong", status=401)
        other_secret = {"secrets": [str(stored_password("a chosen one", bytes(16)))]}
        for change, status in [
            ({"role": "reader"}, 403),
            ({"receive": "public == true"}, 403),
            ({"receive": "none"}, 401),
            ({"disabled": True}, 401),
            (other_secret, 401),
        ]:
            set_users(tmp_path)
            token = await log_in()
            assert (await console.ask("about", token=token))["user"] == "boss"
            set_users(tmp_path, **change)
            await console.ask("overview", status, token)
        token = await log_in(password="a chosen one")
        await console.ask("logout", token=token)
        await console.ask("status", 401, token)
        monkeypatch.setattr("actors.services.web.sessions.LOGIN_S", 0)
        await console.ask("status", 401, await log_in(password="a chosen one"))
        monkeypatch.setattr("actors.services.web.users.PENDING_MAX", 0)
        assert "too many logins" in await log_in(password="a new guess", status=401)


@pytest.mark.full
async def test_why_names_the_stop_at_which_each_way_ends(tmp_path):
    async with console_of(tmp_path) as console:
        connect = console.cluster.connect
        async with connect("roof") as roof, connect("lab") as lab, connect("slow") as slow, connect("rule") as rule:
            async with connect("away", durable=True) as away:
                await away.subscribe("n == 0")
            await lab.subscribe("other > 1 and more > 1")
            first = await lab.subscribe("n < 3")
            await slow.subscribe("n >= 0", policy="drop_oldest")
            await rule.subscribe("n >= 0 then when n > 100 per all")
            async with connect("gone") as gone:
                await gone.subscribe("n == 0")
                for n in range(10):
                    await roof.publish({"n": n, "note": "it's $(true)"})
            for _ in range(3):
                await first.take(1)
            console.write_output()
            assert (await console.ask("why", row=[0, 0]))["recipients"] == ["away", "gone", "lab", "rule", "slow"]
            for client, offset, expected in [
                ("lab", 0, "consumed passed"),
                ("slow", 0, "consumed waiting"),
                ("slow", 9, "delivered waiting: It waits in a queue of 4, because the client has not consumed"),
                ("away", 0, "delivered waiting: It waits in a queue of 1, because the client is not connected"),
                ("slow", 3, "queued ended: It was dropped from the client's queue by the policy drop_oldest"),
                ("rule", 9, "queued ended: The subscription's rule"),
                ("gone", 0, "queued unknown: It matched for an earlier session"),
                ("lab", 5, "matched ended: The filter does not hold"),
                ("roof", 0, "matched ended: The client has no subscription"),
                ("la", 0, "matched ended: No client"),
            ]:
                assert (await way(console, client, offset)).startswith(expected), (client, offset)
            assert "matched another one" in await way(console, "lab", 0, number=0)
            nearest = (await console.ask("why", row=[0, 5], client="lab"))["way"]
            assert (nearest["number"], nearest["explanation"]["text"]) == (1, "n < 3")
            await roof.subscribe("n == 5")
            assert "before the client asked" in await way(console, "roof", 5)

            line = shlex.split(nearest["command"])[-1]
            assert [one["row"] for one in (await console.ask("find", text=line))["found"]] == [[0, 5]]
            for client, pasted, expected in [
                ("slow", line, "queued ended"),
                ("lab", line, "matched ended: The filter"),
                ("roof", line, "matched ended: It came before"),
                ("gone", line, "published unknown"),
                ("slow", json.dumps(json.loads(line) | {"sequence": 11}), "published ended"),
                ("lab", json.dumps(json.loads(line) | {"sequence": 11}), "published ended"),
                ("lab", '{"n": 1}', "published unknown: There is no record that it was published. If it were"),
            ]:
                assert (await way(console, client, line=pasted)).startswith(expected), (client, pasted)


@pytest.mark.full
async def test_why_reports_a_permission_and_does_not_confuse_two_runs_of_a_publisher(tmp_path):
    set_users(tmp_path)
    async with console_of(tmp_path) as console, console.cluster.connect("office", user="office") as office:
        await office.subscribe("n > 0")
        for district in (4, 3, 3):
            async with console.cluster.connect("boss", user="boss") as boss:
                await boss.publish({"n": 1, "district": district})
        console.write_output()
        assert await way(console, "office", 0) == "matched ended: The client's user may receive only: district == 3."
        assert (await way(console, "office", 1)).startswith("queued unknown")
        assert (await way(console, "office", 2)).startswith("consumed waiting")


@pytest.mark.full
async def test_results_of_conditions_count_only_for_filters_that_name_them(tmp_path):
    async with console_of(tmp_path) as console, console.cluster.connect("lab", durable=True) as lab:
        await lab.define("high", "n > 0 then when n > 5 per all")
        readings, results = await lab.subscribe("n > 0"), await lab.subscribe("condition == 'high'")
        await lab.publish({"n": 6})
        await results.take()
        console.write_output()
        for text, publisher in (("n > 0", "lab"), ("condition == 'high' and n > 0", "condition/high")):
            (found,) = (await console.ask("try", text=text))["newest"]
            assert found["publisher"] == publisher
        assert "result of a condition" in await way(console, "lab", found["row"][1], number=readings.id)


@pytest.mark.full
async def test_why_does_not_claim_to_know_what_a_durable_session_has_settled(tmp_path):
    async with console_of(tmp_path) as console, console.cluster.connect("lab", durable=True, manual_ack=True) as lab:
        readings = await lab.subscribe("n > 0")
        await lab.publish({"n": 1})
        (notification,) = await readings.take()
        console.write_output()
        assert (await way(console, "lab", 0)).startswith("consumed waiting")
        await notification.ack()
        while (said := await way(console, "lab", 0)).startswith("consumed waiting"):
            await asyncio.sleep(0.01)
        assert said.startswith("delivered unknown")
        assert "most likely consumed" in said


@pytest.mark.full
async def test_searching_further_back_finds_each_publication_once(tmp_path, monkeypatch):
    monkeypatch.setattr(publications, "PAGE_ROWS", 7)
    for part in range(6):
        # Times jump between two days, so that the offsets of segments overlap.
        rows = [
            Row(0, 1, "p", 1, n, None, n % 2 * 10**11 + n, n, {"n": n}, [], [])
            for n in range(part * 30, part * 30 + 30)
        ]
        write_rows(LocalDisk(tmp_path / "output"), part % 2, rows)
    async with console_of(tmp_path) as console:
        found, before = [], {}
        while before is not None:
            answer = await console.ask("find", text="n not between 50 and 99", before=before)
            found, before = found + [int(one["sequence"]) for one in answer["found"]], answer["before"]
        assert sorted(found) == [*range(50), *range(100, 180)]


async def test_try_counts_past_matches_and_stops_listening_by_itself(tmp_path, monkeypatch):
    monkeypatch.setattr(trying, "LIVE_MAX", 2)
    async with console_of(tmp_path) as console, console.cluster.connect("roof") as roof:
        for n in range(10):
            await roof.publish({"no2": n, "big": 2**63 + 1})
        console.write_output()
        result = await console.ask("try", text="no2>=7")
        assert (result["filter"], result["matching"], result["examined"]) == ("no2 >= 7", 3, 10)
        assert result["newest"][0]["attributes"] == [["no2", "9"], ["big", "9223372036854775809"]]
        assert await console.ask("try", text=json.dumps(parse("no2 >= 7").to_json())) == result
        assert "$limit" in (await console.ask("try", 400, text="no2 > $limit"))["error"]
        assert "no2" in (await console.ask("try", text="NO2 > 1"))["misfits"][0]
        assert (await console.ask("try", 400, text="no2 > 1 and )"))["position"] == 12
        headers = {"Authorization": f"Bearer {console.key}"}
        stream = await console.http.post(
            "/cluster/listen", json={"text": "no2 > 0 then when no2 > 5 per all shared"}, headers=headers
        )
        assert json.loads(await stream.content.readline())["count"] == 0
        assert await roof.conditions() == []
        for n in (1, 6, 7, 1):
            await roof.publish({"no2": n})
        last = json.loads((await stream.content.read()).splitlines()[-1])
        assert [one["what"] for one in last["newest"]] == ["left", "entered"]
        await console.until_clients("console-try", 0)


async def test_the_cluster_screen_names_what_is_wrong_and_drops_old_losses():
    async with LocalCluster() as cluster:
        status = await cluster.admin.status()
    members = {one["layer"]: one for one in status["members"]}

    calm = {"holding": 0, "behind": 0}

    def findings(now_s, clients=calm):
        return [one["text"] for one in cluster_screen(status, clients, samples, now_s)["findings"]]

    members["connection_point"]["counters"] = {"dropped_quota": 5}
    samples = [sample_of(None, 0), sample_of(status, 5)]
    members["connection_point"]["counters"] = {"dropped_quota": 8, "dropped_latest_per_key": 9}
    samples.append(sample_of(status, 30))
    assert findings(40) == ["Notifications beyond a durable session's quota: 3 in the last minute."]
    assert findings(80) == []
    assert "does not answer" in findings(80, None)[0]
    members["matcher"]["state"] = "lost"
    status["health"] = msgspec.to_builtins(broker_faults(status, {}))
    status["measures"]["layers"]["access_point"]["useful_share_max"] = 0.9
    assert findings(80, {"holding": 1}) == [
        "No answer from matcher 0. Next: `kittiwake status -v` shows the processes.",
        "The busiest access point works 90% of the time.",
        "Publishers are held up by 1 client with a full queue.",
    ]
    members["connection_point"] |= {"incarnation": 99, "counters": {}}
    assert findings(80)[-1].startswith("Connection point 0 was restarted")


def test_the_screens_show_the_matcher_grid():
    control = Control(layers(2)).serve()
    control.ask("scale", matchers=1, matcher_copies=2)
    control.settle()
    status = control.machine.status()
    screen = cluster_screen(status, None, [], 0.0)
    (matchers,) = [one for one in screen["layers"] if one["layer"] == "matcher"]
    assert matchers["grid"] == "1 partition x 2 copies"
    assert [one["partition"] for one in matchers["slices"]] == [0, 0]
    sized = size_screen([sample_of(status, 0.0)], None, [control.operation()])
    assert sized["grid"] == {"partitions": 1, "copies": 2}
    assert sized["operations"][0]["what"] == "Matchers 2 → 2 (2 x 1 → 1 x 2)"


def test_the_size_screen_shows_each_change_with_its_reason_and_the_last_decision():
    def entry(size, target, **others):
        layer = LayerDecision(layer="matcher", size=size, target=target, why_not_more="idle", why_not_less="busy")
        targets = {} if size == target else {"matcher": target}
        return Entry(decision=Decision(at_s=0, epoch=1, layers=(layer,), targets=targets), since_s=0, **others)

    entries = msgspec.to_builtins([entry(1, 3), entry(3, 3), entry(3, 2, reason="refused"), entry(3, 3)])
    screen = size_screen([], {"policy": "p", "mode": "auto", "paused": False, "trouble": "", "decisions": entries}, [])
    assert [(one["what"], one["reasons"]) for one in screen["decisions"]] == [
        ("All sizes stay", []),
        ("Matchers 3 → 2", ["idle", "refused"]),
        ("Matchers 1 → 3", ["busy"]),
    ]
    assert [one["why_not_more"] for one in screen["layers"]] == ["", "", "idle", ""]


async def test_all_viewers_share_one_request_even_if_the_first_leaves():
    answers, answer, asked = SharedAnswers(), asyncio.Future(), []
    tasks = [asyncio.create_task(answers.get("status", lambda: asked.append(1) or answer, 0)) for _ in range(3)]
    await asyncio.sleep(0)
    tasks[0].cancel()
    answer.set_result(7)
    assert (await asyncio.gather(*tasks[1:]), asked) == ([7, 7], [1])


async def test_a_request_that_nobody_waits_for_ends_with_the_server(tmp_path, monkeypatch):
    begun, tasks = asyncio.Event(), []

    async def hang():
        tasks.append(asyncio.current_task())
        begun.set()
        await asyncio.Future()

    monkeypatch.setattr(DevicesScreen, "summary", lambda *_: hang())
    monkeypatch.setattr(health, "SUMMARY_S", 0.01)
    async with console_of(tmp_path) as console:
        assert (await console.ask("health"))["devices"] == {"unknown": "still loading"}
        await begun.wait()
    assert [one.cancelled() for one in tasks] == [True]


@pytest.mark.full
async def test_an_operator_whose_name_has_a_slash_can_listen(tmp_path):
    users = {"city/ana": {"role": "operator", "secrets": [str(stored_secret("ana"))]}}
    write_users(tmp_path / "users.yaml", yaml.safe_dump({"roles": {"operator": {"receive": "all"}}, "users": users}))
    async with console_of(tmp_path) as console:
        token = (await console.ask("login", token="", user="city/ana", password="ana"))["token"]
        headers = {"Authorization": f"Bearer {token}"}
        async with console.http.post("/cluster/listen", json={"text": "no2 > 0"}, headers=headers) as stream:
            assert json.loads(await stream.content.readline()).get("count") == 0
