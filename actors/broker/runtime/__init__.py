"""Runs a state machine on an event loop, and connects it to its peers.

shell           feeds events to the state machine and executes its instructions
timer           gives a state machine its Ticks, and sleeps until its next deadline
busy_time       counts the time for which an event loop does not sleep
pacing          decides from the idle time how long to wait for a batch
main_thread     lets the main thread of a Ray worker sleep
start           opens the ports and files of a slice or the coordinator, and creates its shell
host            runs several slices on one event loop
lanes           the acknowledged links to peers, with reconnection
local_lanes     passes messages by reference between the slices of one event loop
following       keeps slices attached to a coordinator that moves
confirming      requests the confirmations for a connection point's fence
probes          checks whether another machine is reachable
lane_sockets    listening and connecting for lanes, with TLS between machines
transport       the TCP protocol of a lane, with its handshake
performers      interfaces of a shell's supervisor and of its other resources
authenticating  password hashing and directory lookups
filter_worker   the subprocess that parses expensive filters
past_worker     the subprocess that reads the matched output for subscriptions with `since`
queue_ages      measures how long messages have waited in a slice's queues
file_watch      finds the files that would keep a replacement from starting
login_files     announces the expiry of the files on which logins depend, and reports lockouts
node            CPU and memory measurements
"""
