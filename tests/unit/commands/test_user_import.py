"""`kittiwake user import` and `kittiwake user set`."""

import csv

import pytest

from cluster.users.document import read_users
from cluster.users.secrets import parse_secret
from tests.unit.commands.user_support import path, user

__all__ = ["path"]


def imported(path, text, *options, encoding="utf-8"):
    file = path.parent.parent / "list.csv"
    file.write_bytes(text.encode(encoding))
    return user("import", str(file), *options, *(() if "utf-8" in encoding else ("--encoding", encoding)))


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("user,customer id,depot\n007,Müller,3\n008,acme,4\n", "utf-8"),
        ("User;Customer ID;Depot;\r\n007 ; Müller;3;\r\n;;;\r\n008;acme;4;\r\n", "utf-8-sig"),
        ('sep=;\r\n"Name";"Customer ID";"Depot"\r\n"007";"Müller";3\r\n"008";"acme";4\r\nTotal;;7\r\n', "cp1252"),
        ("Our trucks\n\nLogin\tCustomer ID\tDepot\n007\tMüller\t3\n008\tacme\t4", "utf-16"),
    ],
)
def test_a_list_is_read_as_people_save_it(path, text, encoding):
    result = imported(path, text, "--role", "publisher", encoding=encoding)
    users = read_users(path).users
    assert {name: one.attributes for name, one in users.items()} == {
        "007": {"customer_id": "Müller", "depot": 3},
        "008": {"customer_id": "acme", "depot": 4},
    }
    rows = csv.DictReader(result.stdout.splitlines())
    assert [parse_secret(users[row["user"]].secrets[0]).matches(row["secret"]) for row in rows] == [True, True]


@pytest.mark.parametrize("command", [("add", "b", "--role", "publisher"), ("list",), ("remove", "a")])
@pytest.mark.parametrize("encoding", ["utf-16", "cp1250"])
def test_a_users_file_that_is_not_utf_8_is_refused_and_kept(path, command, encoding):
    assert user("add", "a", "--role", "publisher").exit_code == 0
    path.write_bytes(content := f"# Plzeň\n{path.read_text()}".encode(encoding, "replace"))
    result = user(*command)
    assert result.exit_code
    assert "users.yaml:1: not UTF-8 text; save the file as UTF-8" in result.stderr
    assert path.read_bytes() == content


def test_an_import_can_be_repeated_and_keeps_secrets_and_comments(path):
    text = "user,role,customer,certificate\nmin,publisher,acme,\nb,subscriber,acme,b.example\n"
    assert imported(path, text, "--dry-run").exit_code == 0
    assert not path.exists()
    imported(path, text)
    path.write_text(path.read_text().replace("  b:", "  # the office\n  b:"))
    assert user("set", "min", "depot=3", 'code="4"', "gone=").exit_code == 0
    before = read_users(path).users
    assert "0 new users, 0 changed, 2 unchanged" in imported(path, text).stderr
    text = text.replace("acme", "globex") + "=c,publisher,,\n"
    assert "--update" in imported(path, text).stderr
    assert read_users(path).users == before
    assert imported(path, text, "--update").stdout.startswith("user,secret\n'=c,")
    after = read_users(path).users
    assert (after["min"].secrets, after["b"].secrets) == (before["min"].secrets, ())
    assert [one.attributes for one in after.values()] == [
        {"depot": 3, "code": "4", "customer": "globex"},
        {"customer": "globex"},
        {},
    ]
    assert "# the office" in path.read_text()
    assert "customer: globex" in user("list").stdout


@pytest.mark.full
def test_a_password_is_hashed_and_is_no_attribute(path):
    result = imported(path, "Truck,Password\nt1,00123456\n", "--role", "publisher", "--name-column", "truck")
    assert (result.exit_code, result.stdout) == (0, "")
    assert "00123456" not in path.read_text()
    assert parse_secret(read_users(path).users["t1"].secrets[0]).matches("00123456")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("user,role\na,publisher\nb,truck\n", "b: there is no role 'truck'"),
        ("user,x\na,y\n", "needs a column `role`, or --role"),
        ("user,role\na,publisher\na,subscriber\n", "listed twice"),
        ("user,role\na,publisher\n,publisher\n", "user 2 of the list"),
        ("user,role\na,publisher\nb,publisher\nc,publisher,x\n", "list.csv:4: 3 fields"),
        ("truck,role\na,publisher\n", "--name-column"),
        ("user,role,password\na,publisher,short\n", "--weak"),
        ("user,role\n", "lists no user"),
    ],
)
def test_one_invalid_row_imports_nothing(path, text, error):
    result = imported(path, text)
    assert (result.exit_code, result.stdout) == (1, "")
    assert error in result.stderr
    assert not path.exists()


@pytest.mark.slow
def test_ten_thousand_users_are_imported_and_updated(path):
    for customer in ("acme", "globex"):
        text = "user,customer\n" + "".join(f"truck-{number},{customer}\n" for number in range(10_000))
        assert imported(path, text, "--role", "publisher", "--update").exit_code == 0
    assert [one.attributes for one in read_users(path).users.values()] == [{"customer": "globex"}] * 10_000


@pytest.mark.parametrize("column", ["MQTT Password", "device-token", "API key"])
def test_a_credential_is_never_stored_as_an_attribute(path, column):
    result = imported(path, f"user,{column}\nt1,hunter2hunter2\n", "--role", "publisher")
    assert (result.exit_code, "stored in clear" in result.stderr, path.exists()) == (1, True, False)


def test_two_customers_do_not_become_one_number(path):
    text = "user,customer\na,1.1\nb,1.10\n"
    assert "are the same number" in imported(path, text, "--role", "publisher").stderr
    imported(path, text, "--role", "publisher", "--text", "customer")
    assert [one.attributes["customer"] for one in read_users(path).users.values()] == ["1.1", "1.10"]
