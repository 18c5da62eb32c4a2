"""Client connections, from accept to close.

endpoint           the interface to every kind of client, in frames
sdk_endpoint       its implementation for SDK sockets
forwarded_clients  relays a client to the connection point that stores its durable session
availability       decides when the ports accept clients
connections        opens, pings and closes connections
turns              schedules the clients' frames fairly
authentication     checks credentials, and delays refusals
login              validates Hello and attaches a session
referrals          sends new subscribers to a partner cluster during a burst
sessions           creates sessions and sends Welcome
login_order        decides which of two logins is newer
older_logins       ends what a newer login has made obsolete
notice_board       carries notices about logins and wills to all connection points
takeovers          orders an MQTT client's new connection after its old one
clock_sync         orders a device's rows across the exit points' logs
admission          throttles accepting after failed connections
refusal_log        a rate-limited log of refused clients
client_events      publishes connects and disconnects
traces             records what one client sends and receives
trace_buffer       the entries of one trace
sweep              spreads periodic work over the ticks of a second
"""
