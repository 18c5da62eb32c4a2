"""The endpoints, which turn each kind of client's input into frames for `client_requests.py`.

Single MQTT readings and the PUBACKs of persistent sessions have fast paths without frames.

sdk_endpoint       the endpoints of SDK sockets
mqtt_clients       the endpoints of MQTT sockets
single_readings    the loop over a round's reads, which accepts single readings
forwarded_clients  relays a client to the connection point that stores its durable session
arrivals           continues the MQTT connections that other connection points have released
uploads            admits large packets once the publish pool has space for them
unread_pings       answers the pings of MQTT clients whose bytes are held back
backlog            lets the publishers of an overloaded process take turns, before their bytes are parsed
turns              schedules the clients' frames fairly
"""
