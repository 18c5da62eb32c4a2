"""Tests of the CSV file that gives fixed sensors a position and other attributes."""

import msgspec
import pytest

from cluster.config import config_from, load_config
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.errors import ConfigError
from cluster.readings.devices import describe_devices, with_devices

ROOF = {"lat": 40.423, "lon": -3.712}


@pytest.fixture
def load(tmp_path):
    def load(table, setting="s.csv"):
        (tmp_path / "s.csv").write_bytes(table.encode() if isinstance(table, str) else table)
        (tmp_path / "c.yaml").write_text(f"mqtt: {{devices: {setting}, payloads: [{{topic: 'air/{{station}}'}}]}}")
        config = with_devices(load_config(tmp_path / "c.yaml"))
        (tmp_path / "s.csv").unlink()
        return payload_reader(config_from(msgspec.json.decode(msgspec.json.encode(config))))  # as a slice receives it

    return load


@pytest.mark.parametrize(
    "table",
    [
        "station,lat,lon,site\n007,40.423,-3.712,León\n8,,,\n",
        "\ufeffStation;Latitude;Longitude;site\r\n007;40,423;-3,712;León\r\n;;;\r\n",
        "Our sensors\n\nstation\tLAT\tlng\tsite\n 007 \t40.423 N\t3.712° W\tLeón\n8\t1\t2\tx\n",
        "station;lat;lon;site\n007;\"40°25'22.8\"\"N\";3º 42' 43,2'' W;León\n",
    ],
)
def test_files_as_people_save_them(load, table):
    found = load(table).attributes("air/007", b'{"no2":1,"lat":0}')
    assert found == {"no2": 1, "station": "007", "site": "León", "topic": "air/007", **ROOF}


@pytest.mark.parametrize(("encoding", "line"), [("cp1250", 2), ("utf-16", 1)])
def test_another_encoding_must_be_named(load, encoding, line):
    table = "station,site\n7,Plzeň střed\n".encode(encoding)
    form = "`devices: {file: FILE, encoding: NAME}`"
    with pytest.raises(ConfigError, match=rf"s.csv:{line}: not UTF-8 text; .* with {form}"):
        load(table)
    assert load(table, f"{{file: s.csv, encoding: {encoding}}}").attributes("air/7", b"{}")["site"] == "Plzeň střed"


def test_the_identifier_may_come_from_the_payload_or_be_the_topic(load):
    reader = load("station,lat,lon,floor\n28,40.423,-3.712,3\n")
    for payload in (b'{"station":28}', b'{"station":28.0}', b"m,station=28 t=1"):
        assert reader.attributes("t", payload).items() >= (ROOF | {"floor": 3}).items()
    assert reader.attributes("t", b'{"station":29}') == {"station": 29, "topic": "t"}
    reader = load("station,topic\nroof,home/t\n", "{file: s.csv, key: topic}")
    assert reader.attributes("home/t", b"21.5") == {"value": 21.5, "station": "roof", "topic": "home/t"}


@pytest.mark.parametrize(
    ("table", "complaint"),
    [
        ("", "empty"),
        ("station,lat,lon\n", "lists no device"),
        ("lat,lon,name\n1,2,a\n", "needs a column that identifies the device"),
        ("station,topic\na,b\n", "topic must be the first column"),
        ("station,lat,Latitude\na,1,2\n", "two columns mean lat"),
        ("station,lat,lon\na,1,2\na,3,4\n", "station 'a' occurs twice"),
        ("station,lat,lon\na,1,2\n,3,4\n", "the row with 3, 4 has no station"),
        ("station,lat,lon\na,1,2\nb,3,\n", "station 'b' has only one of lat and lon"),
        ("station,lat,lon\na,4474000,440000\n", "has lat '4474000' .* from -90 to 90 .* projected"),
        ("station,lat,lon\na,139.7,35.7\n", "swapped"),
        ("station,lat,lon\na,1,2\nb,3 W,40 N\nc,1,2\n", "has lat '3 W'"),
        ("station,lat,lon\na,1,2\nb,40,4,3,7\nc,1,2\n", "s.csv:3: 5 fields"),
        ('station,lat,lon\na,1,2\n"b,1,2\n"c",1,2\n', "s.csv:3: a quote is opened"),
        ("station;height\na;1,234\nb;980\n", 'mqtt.devices.decimal: "," for 1.234'),
    ],
)
def test_errors_name_the_problem(load, table, complaint):
    with pytest.raises(ConfigError, match=f"^mqtt.devices: .*{complaint}"):
        load(table)


@pytest.mark.parametrize("table", ["No.,Station,Latitude,Longitude\n1,shed,1,2\n", "lat,lon,station\n1,2,shed\n"])
def test_a_row_number_or_a_coordinate_is_no_key(load, table):
    assert load(table).attributes("air/shed", b"1").items() >= {"lat": 1, "lon": 2}.items()


@pytest.mark.parametrize(("cells", "station"), [(("shed", "roof"), "roof"), ((7, 8), 8), (("roof", "roof"), "roof")])
def test_a_message_with_a_row_number_finds_its_row(load, cells, station):
    reader = load("index,station,lat,lon\n1,{},1,2\n2,{},3,4\n".format(*cells))
    assert reader.attributes("t", b'{"index":2}') == {"index": 2, "station": station, "lat": 3, "lon": 4, "topic": "t"}


def test_an_unlisted_station_does_not_become_the_one_with_its_row_number(load):
    reader = load("index,station,lat,lon\n1,shed,1,2\n2,roof,3,4\n")
    assert reader.attributes("t", b'{"index":2,"station":"new"}') == {"index": 2, "station": "new", "topic": "t"}


def test_a_listed_station_precedes_the_row_number_and_a_given_key_is_the_only_one(load):
    table = "index,station,lat,lon\n1,shed,1,2\n2,roof,3,4\n"
    assert load(table).attributes("air/shed", b'{"index":2}')["lat"] == 1
    assert "lat" not in load(table, "{file: s.csv, key: station}").attributes("t", b'{"index":2}')
    assert "lat" not in load(table + "2,van,5,6\n").attributes("t", b'{"index":2}')


def test_any_other_first_column_gives_devices_their_stations(load):
    assert load("id,station\n1,shed\n2,roof\n").attributes("t", b'{"id":2}')["station"] == "roof"


def test_a_missing_file_and_the_decimal_mark(load):
    with pytest.raises(ConfigError, match=r"mqtt\.devices: .*other\.csv: No such file"):
        load("", "other.csv")
    assert load("station;h\na;1,234\nb;980\n", '{file: s.csv, decimal: ","}').attributes("air/a", b"1")["h"] == 1.234


def test_a_device_may_be_named_like_a_summary_row(load):
    assert load("station,lat,lon\nShell,1,2\nTotal,3,4\n").attributes("air/Total", b"1")["lat"] == 3


@pytest.mark.parametrize(
    ("table", "lat", "lon"),
    [
        ("X,Y,station\n-3.712,40.423,roof\n", "Y", "X"),
        ("Sensors\n\nstation;Latitude (°);Longitude (°)\nroof;40,4230;-3,712\n", "Latitude (°)", "Longitude (°)"),
        ('station,geo_point_2d\nroof,"40.423, -3.712"\n', "geo_point_2d", "geo_point_2d"),
    ],
)
def test_other_columns_are_suggested_and_work_once_named(load, caplog, table, lat, lon):
    assert "lat" not in load(table).attributes("air/roof", b"1")
    setting = f"latitude: {lat!r}, longitude: {lon!r}"
    assert setting in caplog.text
    assert load(table, f"{{file: s.csv, {setting}}}").attributes("air/roof", b"1").items() >= ROOF.items()


@pytest.mark.parametrize(
    ("lon", "complaint"), [("E", "no column 'E' for the position; found station, X, Y"), ("y", "expected one such as")]
)
def test_a_wrongly_named_column_is_refused(load, lon, complaint):
    with pytest.raises(ConfigError, match=complaint):
        load("station,X,Y\na,1,2\n", f"{{file: s.csv, latitude: Y, longitude: {lon}}}")


def test_a_row_at_zero_still_hides_the_position_of_a_message(load, caplog):
    reader = load("station,lat,lon\nvan,0,0\nbus,,\n")
    assert [reader.attributes(f"air/{one}", b'{"lat":1,"lon":2}')["lat"] for one in ("van", "bus")] == [0, 1]
    assert "0, 0 is no position, and replaces that of the messages of van;" in caplog.text


def test_the_summary_shows_the_extent_so_that_swapped_columns_are_noticed():
    rows = {"a": ROOF, "b": {"lat": 41, "lon": 2}, "c": {}}
    (line,) = describe_devices(config_from({"mqtt": {"devices": {"key": "station", "rows": rows}}}))
    assert "2 with a position (latitude 40.423 to 41, longitude -3.712 to 2)" in line
