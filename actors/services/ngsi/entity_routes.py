"""The NGSI-v2 routes for entities, attributes, entity types and batches."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Annotated, Any, Final
from urllib.parse import quote

import msgspec
from aiohttp import web

from actors.services.ngsi.entities import Target
from actors.services.ngsi.request import JSON, TEXT, Call, Route, decode_json
from cluster.helpers.turns import Turn, in_turns
from cluster.ngsi.changes import Action, Update
from cluster.ngsi.entity import DEFAULT_TYPE, Attribute, Entity, parse_attribute, parse_attributes, parse_entity
from cluster.ngsi.errors import NgsiError
from cluster.ngsi.query import Expression, Fields, Query, Selector
from cluster.ngsi.rendering import rendered, selected, type_summaries
from cluster.ngsi.subscription import Names
from cluster.ngsi.syntax import converted, identifier

BATCH_MAX: Final = 5000
"""Maximum entities in a batch update, and maximum combinations of id and type in a query."""
_STARTED_AT_ONCE: Final = 64
_ACTIONS: Final[dict[str, Action]] = {
    **{name: name for name in ("append", "appendStrict", "update", "replace", "delete")},
    "APPEND": "append",
    "APPEND_STRICT": "appendStrict",
    "UPDATE": "update",
    "REPLACE": "replace",
    "DELETE": "delete",
}
_CONDITIONS: Final = ("q", "mq", "georel", "geometry", "coords")
_SHOWING: Final = ("type", "attrs", "metadata")
_PAGING: Final = ("limit", "offset")

EntityList = Annotated[list[Any], msgspec.Meta(min_length=1, max_length=BATCH_MAX)]


class BatchUpdate(Fields, frozen=True):
    action_type: str
    entities: EntityList


class BatchQuery(Fields, frozen=True):
    entities: Annotated[list[Selector], msgspec.Meta(max_length=BATCH_MAX)] = []
    attrs: Names = []
    attributes: Names = []
    """The deprecated form of `attrs`, which also omits the entities that have none of the attributes."""
    metadata: Names = []
    expression: Expression = Expression()


class Notified(Fields, frozen=True):
    subscription_id: str
    data: EntityList


# Queries


async def list_entities(call: Call) -> web.Response:
    parameters = call.request.query
    ids, types = call.names("id"), call.names("type")
    if len(ids) * len(types) > BATCH_MAX:
        raise NgsiError(f"id and type have more than {BATCH_MAX} combinations")
    selectors = [
        Selector(id, parameters.get("idPattern", None if id else ".*"), type, parameters.get("typePattern"))
        for id in ids or (None,)
        for type in types or (None,)
    ]
    query = Query(call.paths, selectors, Expression(*map(parameters.get, _CONDITIONS)))
    return await _query(call, query, _names(call, "attrs"), _names(call, "metadata"))


async def batch_query(call: Call) -> web.Response:
    body = converted(call.json(), BatchQuery, "query")
    query = Query(call.paths, body.entities, body.expression, body.attributes)
    return await _query(call, query, body.attrs or body.attributes, body.metadata)


async def _query(call: Call, query: Query, attrs: Sequence[str], metadata: Sequence[str]) -> web.Response:
    order, end = query.order(call.names("orderBy")), call.window().stop
    limit = None if order or "count" in call.options else end  # sorting and counting need all matches
    entities = await call.entities.search(call.permission, call.service, query, limit)
    for key, reverse in order:
        keys = [key(one) async for one in in_turns(entities)]
        entities = [entities[at] for at in sorted(range(len(entities)), key=keys.__getitem__, reverse=reverse)]
        await asyncio.sleep(0)
    return await call.page(entities, lambda one: rendered(one, selected(one, attrs), call.form, metadata))


async def get_entity(call: Call) -> web.Response:
    entity = _entity(call)
    return call.reply(rendered(entity, selected(entity, _names(call, "attrs")), call.form, _names(call, "metadata")))


async def get_attributes(call: Call) -> web.Response:
    attributes = selected(_entity(call), _names(call, "attrs"))
    return call.reply(rendered(None, attributes, call.form, _names(call, "metadata")))


async def get_attribute(call: Call) -> web.Response:
    name, attribute = _attribute(call, _entity(call))
    return call.reply(rendered(None, {name: attribute}, "normalized", _names(call, "metadata"))[name])


async def get_value(call: Call) -> web.Response:
    value = _attribute(call, _entity(call))[1].value
    content_type = call.accepted(JSON, TEXT) if isinstance(value, dict | list) else call.accepted(TEXT)
    return web.Response(body=msgspec.json.encode(value), content_type=content_type)


async def list_types(call: Call) -> web.Response:
    summaries = await _types(call, None)
    if call.form == "values":
        return await call.page(list(summaries), str)
    return await call.page(list(summaries), lambda type: {"type": type, **summaries[type]})


async def get_type(call: Call) -> web.Response:
    type = call.request.match_info["type"]
    summaries = await _types(call, type)
    if not summaries:
        raise NgsiError(f"there is no entity of type {type}", "NotFound")
    return call.reply(summaries[type])


async def _types(call: Call, type: str | None) -> dict[str, dict[str, Any]]:
    query = Query(call.paths, [Selector(id_pattern=".*", type=type)], Expression())
    found = await call.entities.search(call.permission, call.service, query)
    return await asyncio.to_thread(type_summaries, found, detail="noAttrDetail" not in call.options)


# Updates


async def create_entity(call: Call) -> web.Response:
    id, type, attributes = parse_entity(call.record(), key_values=call.form == "keyValues")
    target, upserts = Target(call.service, call.write_paths, id, type or DEFAULT_TYPE), "upsert" in call.options

    def update_for(entity: Entity) -> Update:
        if entity.created_us and not upserts:
            raise NgsiError("Already Exists", "Unprocessable")  # clients compare this text
        return _update(call, "append", attributes)

    await call.entities.change(call.permission, target, update_for, call.correlator, creates=True)
    location = f"/v2/entities/{quote(id, safe=':+')}?type={quote(type or DEFAULT_TYPE, safe=':')}"
    return web.Response(status=204 if upserts else 201, headers={"Location": location})


async def update_attributes(call: Call) -> web.Response:
    appending: Action = "appendStrict" if "append" in call.options else "append"
    actions: dict[str, Action] = {"POST": appending, "PATCH": "update", "PUT": "replace"}
    action = actions[call.request.method]
    attributes = parse_attributes(call.record(), key_values=call.form == "keyValues")
    if not attributes and action != "replace":
        raise NgsiError("the body has no attributes")
    return await _change_all(call, [(_target(call, call.write_paths), _update(call, action, attributes))])


async def delete_entity(call: Call) -> web.Response:
    return await _change_one(call, lambda _: Update("delete", {}))


async def put_attribute(call: Call) -> web.Response:
    attribute = parse_attribute(call.request.match_info["name"], call.record())
    return await _change_one(call, lambda entity: _update(call, "update", {_attribute(call, entity)[0]: attribute}))


async def delete_attribute(call: Call) -> web.Response:
    return await _change_one(call, lambda entity: Update("delete", dict([_attribute(call, entity)])))


async def put_value(call: Call) -> web.Response:
    is_text = call.content_type() == TEXT
    try:
        value = decode_json(call.body) if is_text else call.json()
    except NgsiError:
        if is_text:
            raise NgsiError("the body must be a number, true, false, null, or a string in double quotes") from None
        raise
    call.storable(value)

    def update_for(entity: Entity) -> Update:
        name, old = _attribute(call, entity)
        fields = {"type": old.type, "value": value, "metadata": msgspec.to_builtins(old.metadata)}
        return _update(call, "update", {name: parse_attribute(name, fields)})

    return await _change_one(call, update_for)


async def batch_update(call: Call) -> web.Response:
    body = converted(call.json(), BatchUpdate, "batch")
    if body.action_type not in _ACTIONS:
        raise NgsiError("actionType must be append, appendStrict, update, replace or delete")
    return await _batch(call, _ACTIONS[body.action_type], body.entities)


async def batch_notify(call: Call) -> web.Response:
    await _batch(call, "append", converted(call.json(), Notified, "notification").data)
    return web.Response()


async def _batch(call: Call, action: Action, bodies: list[Any]) -> web.Response:
    updates, paths, refused = [], call.write_paths, []
    async for number, body in in_turns(enumerate(bodies, 1)):
        try:
            call.storable(body)
        except NgsiError as error:
            refused.append(NgsiError(f"entity number {number}: {error}", error.code))
            continue
        id, type, attributes = parse_entity(body, key_values=call.form == "keyValues")
        updates.append((Target(call.service, paths, id, type), _update(call, action, attributes)))
    call.weight = len(updates)
    return await _change_all(call, updates, refused, creates=action in ("append", "appendStrict"))


async def _change_one(call: Call, update_for: Callable[[Entity], Update]) -> web.Response:
    await call.entities.change(call.permission, _target(call, call.write_paths), update_for, call.correlator)
    return web.Response(status=204)


async def _change_all(
    call: Call, updates: list[tuple[Target, Update]], refused: Sequence[NgsiError] = (), *, creates: bool = False
) -> web.Response:
    """Apply every update that can be applied, and report the others in one error, with those `refused` already."""
    errors, total = list(refused), len(refused) + len(updates)
    turn = Turn()  # the updates share one time slice of the event loop

    async def change(target: Target, update: Update) -> bool:
        try:
            done, skipped = await call.entities.change(
                call.permission, target, lambda _: update, call.correlator, creates=creates, turn=turn
            )
        except NgsiError as error:
            errors.append(error)
            return False
        if skipped:
            state = "already has" if update.action == "appendStrict" else "does not have"
            errors.append(NgsiError(f"the entity {target} {state} {', '.join(skipped)}", "Unprocessable"))
        return done is not None

    tasks: list[asyncio.Task[bool]] = []
    try:
        for one in updates:
            tasks.append(asyncio.create_task(change(*one)))
            if not len(tasks) % _STARTED_AT_ONCE:  # every task that waits for the turn polls it
                await asyncio.sleep(0)
                await turn.wait()
    except asyncio.CancelledError:
        for task in tasks:
            task.cancel()
        raise
    applied = await asyncio.gather(*tasks)
    if not errors:
        return web.Response(status=204)
    codes = {error.code for error in errors}
    code = "PartialUpdate" if any(applied) else codes.pop() if len(codes) == 1 else "Unprocessable"
    count = f"{len(errors)} of {total} updates failed: " if total > 1 else ""
    raise NgsiError(count + "; ".join(map(str, errors)), code)


def _update(call: Call, action: Action, attributes: dict[str, Attribute]) -> Update:
    return Update(action, attributes, "forcedUpdate" in call.options, "overrideMetadata" in call.options)


def _target(call: Call, paths: tuple[str, ...]) -> Target:
    id, type = identifier(call.request.match_info["id"], "the entity id"), call.request.query.get("type")
    return Target(call.service, paths, id, None if type is None else identifier(type, "the entity type"))


def _entity(call: Call) -> Entity:
    return call.entities.get(call.permission, _target(call, call.paths))


def _attribute(call: Call, entity: Entity) -> tuple[str, Attribute]:
    name = call.request.match_info["name"]
    if name not in entity.attributes:
        raise NgsiError(f"the entity {entity.id} has no attribute {name}", "NotFound")
    return name, entity.attributes[name]


def _names(call: Call, parameter: str) -> list[str]:
    return [identifier(name, f"a name in {parameter}") for name in converted(call.names(parameter), Names, parameter)]


_ENTITY: Final = "/v2/entities/{id:[^/]+}"
_ATTRIBUTE: Final = _ENTITY + "/attrs/{name:[^/]+}"
_SELECTING: Final = ("id", "idPattern", "typePattern", "orderBy", *_SHOWING, *_CONDITIONS, *_PAGING)
ROUTES: Final = (
    Route("GET", "/v2/entities", list_entities, _SELECTING),
    Route("POST", "/v2/entities", create_entity),
    Route("GET", _ENTITY, get_entity, _SHOWING),
    Route("DELETE", _ENTITY, delete_entity, ("type",)),
    Route("GET", f"{_ENTITY}/attrs", get_attributes, _SHOWING),
    *(Route(method, f"{_ENTITY}/attrs", update_attributes, ("type",)) for method in ("POST", "PATCH", "PUT")),
    Route("GET", _ATTRIBUTE, get_attribute, ("type", "metadata")),
    Route("PUT", _ATTRIBUTE, put_attribute, ("type",)),
    Route("DELETE", _ATTRIBUTE, delete_attribute, ("type",)),
    Route("GET", f"{_ATTRIBUTE}/value", get_value, ("type",)),
    Route("PUT", f"{_ATTRIBUTE}/value", put_value, ("type",)),
    Route("GET", "/v2/types", list_types, _PAGING),
    Route("GET", "/v2/types/{type:[^/]+}", get_type),
    Route("POST", "/v2/op/update", batch_update),
    Route("POST", "/v2/op/query", batch_query, ("orderBy", *_PAGING)),
    Route("POST", "/v2/op/notify", batch_notify),
)
