"""`kittiwake ngsi`: serves FIWARE NGSI-v2 as a client of the cluster. `cluster/ngsi/` has the semantics.

server               starts and stops the parts, and turns errors into responses
request              reads the headers, parameters and body of a request
entity_routes        the routes for entities, attributes, types and batches
subscription_routes  the routes for subscriptions
storage              stores records as retained messages, as their only writer
encryption           encrypts the stored subscriptions
entities             holds the entities in memory, and serialises the changes of each
subscriptions        holds the subscriptions, and assigns them to queues
queue                delivers the notifications of one endpoint from a durable session
"""
