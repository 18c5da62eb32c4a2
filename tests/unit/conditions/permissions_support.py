"""The helpers that `test_permissions.py` shares with other test modules."""

ROLES = {
    "operator": {"publish": "all", "receive": "all", "define": "all"},
    "three": {"receive": "district == 3", "publish": "district == 3", "define": "own", "limits": {"conditions": 2}},
    "four": {"receive": "district == 4", "define": "own"},
    "public": {"receive": "district == 3 or (condition == 'city' and exists condition_scope)"},
}


def users(**changed):
    roles = {"boss": "operator", "ana": "three", "bo": "four", "guest": "public"}
    entries = {name: {"role": role} for name, role in roles.items()} | changed
    return {"roles": ROLES, "users": {name: entry for name, entry in entries.items() if entry}}


def as_user(cluster, user, **options):
    return cluster.connect(user, user=user, **options)
