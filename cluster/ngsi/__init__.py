"""The data model and semantics of FIWARE NGSI-v2, without I/O. `actors/services/ngsi/` serves them over HTTP.

errors         the error responses of the API
syntax         identifiers, dates, services and service paths
entity         entities and attributes, parsed from request bodies
location       the position of an entity, and geographical queries
changes        applies an update to an entity
rendering      the representations of entities and entity types in responses
expression     the Simple Query Language (`q` and `mq`)
query          selects and sorts entities
subscription   the fields of a subscription, and their validation
triggers       finds the subscriptions that a change triggers
notification   builds the HTTP request of a notification
publication    encodes a change as a publication, and applies a user's permission to it
"""
