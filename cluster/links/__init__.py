"""Links, which forward readings between two clusters, or between a cluster and another MQTT broker.

A link is an uplink (`cluster/uplink/`) without a broker of its own. See docs/reference/links.md.

directions  assembles the two ends and the route of each kind of link
mqtt_ends   the ends that speak MQTT
"""
