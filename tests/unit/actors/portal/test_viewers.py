"""Portal viewers: shared results, query changes, slow browsers and limits."""

import json
import random

import pytest

from actors.services.web.portal.query import Area, MapQuery
from actors.services.web.portal.series import Measurement, StoredReadings
from actors.services.web.portal.viewers import LINGER_MS, PICTURES_MAX, Portal
from cluster.config import WebSettings
from cluster.errors import RefusedError
from cluster.language import parse


def new_portal(**settings):
    return Portal(WebSettings(**settings), ["no2", "o3"], {1: 1, 8: 6, 24: 18})


def ask(quantity="no2", area=None, number=1):
    return json.dumps({"ask": number, "quantity": quantity, "area": area})


class Browser:
    """Applies frames as the portal page does, and fails on an out-of-order frame."""

    def __init__(self, portal):
        self.portal, self.viewer = portal, portal.join("here")
        self.querys = []
        self.answered = self.picture = self.rows = None

    def read(self):
        for frame in map(json.loads, self.portal.frames_for(self.viewer)):
            if "ask" in frame:
                self.answered, self.picture, self.rows = frame["ask"], frame["picture"], None
                continue
            assert frame["picture"] == self.picture
            self.rows = {} if "all" in frame else self.rows
            self.rows |= {row[0]: row[5] for row in frame.get("all", frame.get("new"))}
            for name in frame.get("gone", []):
                del self.rows[name]


@pytest.mark.full(after=5)
@pytest.mark.parametrize("seed", range(20))
def test_whenever_a_browser_reads_it_has_exactly_the_answer_to_one_of_its_queries(seed):
    rng = random.Random(seed)
    portal = new_portal()
    browsers = [Browser(portal) for _ in range(4)]
    truth, completed = {}, set()
    for step in range(300):
        now_ms, quantity, browser = 1000 * step, rng.choice(["no2", "o3"]), rng.choice(browsers)
        name, place = rng.choice("abcdef"), rng.uniform(0, 4)
        truth[quantity, name] = place, step
        portal.city[quantity].add(name, Measurement(step, step, place, place), ("city", 1), step)
        if rng.random() < 0.3:
            low = rng.randrange(4)
            area = rng.choice([None, [low, low, low + 1, low + 1]])
            portal.ask(browser.viewer, ask(quantity, area, len(browser.querys)), now_ms)
            browser.querys.append((quantity, *((low, low + 1) if area else (0, 4))))
        for picture in portal.pictures.values():
            if rng.random() < 0.2:
                portal.complete(picture)
                completed.add(picture.number)
        if rng.random() < 0.01:
            portal.clear_readings()
            truth.clear()
        due = portal.refresh(now_ms, now_ms / 1000)
        for browser in rng.sample(browsers, 2):
            if browser.viewer in due:
                browser.read()
            if browser.answered is not None:
                wanted, low, high = browser.querys[browser.answered]
                assert browser.picture in completed
                assert browser.rows == {n: v for (q, n), (at, v) in truth.items() if q == wanted and low <= at <= high}
    for picture in portal.pictures.values():
        portal.complete(picture)
    portal.refresh(now_ms, now_ms / 1000)
    for browser in browsers:
        browser.read()
        assert browser.answered == len(browser.querys) - 1


def test_similar_areas_share_a_picture_that_closes_after_its_last_viewer_and_lets_the_history_in():
    portal = new_portal()
    viewers = [portal.join("here"), portal.join("here")]
    portal.ask(viewers[0], ask(area=[40.38, -3.74, 40.45, -3.65]), 0)
    portal.ask(viewers[1], ask(area=[40.39, -3.73, 40.46, -3.64]), 0)
    stations = portal.city["no2"]
    stations.add("a", Measurement(1, 1, 40.4, -3.7), ("city", 1), 1)
    for now_ms, viewer in zip((2 * LINGER_MS, 4 * LINGER_MS), viewers, strict=True):
        assert len(portal.pictures) == 1
        portal.leave(viewer)
        portal.refresh(now_ms, now_ms / 1000)
    assert not portal.pictures
    stations.fill("a", StoredReadings([Measurement(2, 7, 40.4, -3.7)], [2], 2))
    assert stations.take_changes()["a"].value == 7


def test_the_filter_of_a_widened_area_matches_the_corners_of_the_area_whatever_the_quantity_is_called():
    rng = random.Random(1)
    for _ in range(100):
        south, west, size = rng.uniform(-90, 90), rng.uniform(-180, 180), 10 ** rng.uniform(-6, 3)
        area = Area(south, west, min(90, south + size), min(180, west + size))
        matches = parse(MapQuery("a` or true", area.widened()).filter("lat", "lon")).matches
        for lat, lon in (area[:2], area[2:]):
            assert matches({"a` or true": 1, "lat": lat, "lon": lon})
            assert not matches({"a": 1, "lat": lat, "lon": lon})


def test_an_area_across_the_date_line_has_both_sides_also_when_it_is_widened():
    rng = random.Random(1)
    for _ in range(100):
        east, west = sorted(side * (180 - 10 ** rng.uniform(-4, 2.5)) for side in (-1, 1))
        area = Area(1, west, 2, east)
        area.check()
        wide = area.widened()
        matches = parse(MapQuery("no2", wide).filter("lat", "lon")).matches
        for lon in (west, 180, -180, east):
            assert area.contains(1.5, lon)
            assert wide.contains(1.5, lon)
            assert matches({"no2": 1, "lat": 1.5, "lon": lon})
        assert not area.contains(1.5, (west + east) / 2)


def test_beyond_the_limit_of_pictures_new_areas_get_the_whole_city():
    portal = new_portal()
    viewer = portal.join("here")
    for step in range(PICTURES_MAX + 50):
        portal.ask(viewer, ask(area=[0, step - 180, 1, step - 179]), 100 * step)
    assert len(portal.pictures) == PICTURES_MAX + 1
    assert viewer.asked.query == MapQuery("no2")


def test_limits_of_viewers_and_of_queries():
    portal = new_portal(viewers=2, viewers_per_address=1)
    first = portal.join("a")
    with pytest.raises(RefusedError, match="1 viewers from your address"):
        portal.join("a")
    portal.join("b")
    with pytest.raises(RefusedError, match="2 viewers"):
        portal.join("c")
    portal.leave(first)
    viewer = portal.join("a")
    for _ in range(10):
        portal.ask(viewer, ask(), 5000)
    with pytest.raises(RefusedError, match="more than 10 queries per second"):
        portal.ask(viewer, ask(), 5000)


def test_a_user_who_fills_the_page_leaves_a_reserve_for_others():
    portal = new_portal(viewers=8, viewers_per_address=8)
    viewers = [portal.join("here", "ana") for _ in range(8)]
    for address, user, reason in (("there", "ana", "8 viewers$"), ("here", "bob", "from your address")):
        with pytest.raises(RefusedError, match=reason):
            portal.join(address, user)
    portal.join("there", "bob")
    for viewer in viewers[:2]:
        portal.leave(viewer)
    portal.join("here", "ana")
