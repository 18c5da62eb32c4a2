"""What MQTT adds to a client's session. Its endpoint is in `endpoints/`, and the protocol in `cluster/mqtt/`.

mqtt_sessions         the packet identifiers of persistent sessions
will                  the states of a will, and where it is during a move
wills                 owns every will, from CONNECT until it is published or discarded
will_copies           the coordinator's copies of the wills that wait for the disk
will_holds            how long a will waits for its client after a move or a restart
will_watch            compares the wills of all connection points with the logins at this one
detached_publishers   publishing for a client without its connection
system_topics         the cluster's metrics for `$SYS`
births                the aliases that Sparkplug births declare
payload_rules         the payload reader for a configuration
"""
