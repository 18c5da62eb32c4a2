"""What MQTT adds to a client's session. Its endpoint is in `endpoints/`, and the protocol in `cluster/mqtt/`.

mqtt_sessions         the packet identifiers and wills of persistent sessions
wills                 publishes a will unless its device has returned
held_wills            the wills that wait for their client after a move or a restart
stored_wills          the wills of connected clean sessions, on disk
detached_publishers   publishing for a client without its connection
system_topics         the cluster's metrics for `$SYS`
births                the aliases that Sparkplug births declare
payload_rules         the payload reader for a configuration
"""
