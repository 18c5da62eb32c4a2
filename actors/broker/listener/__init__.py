"""Client sockets of a connection point: TCP, TLS and WebSocket.

clients            all connections of one process; passes their events to the state machine
acceptor           listens on a port and accepts one connection per loop iteration
shared_acceptor    an acceptor whose port all connection points of a machine share
lobby              queues accepted sockets until there is time for their logins
siblings           finds the cluster's other connection points on this machine
socket_passing     passes client sockets to those connection points
moving_sockets     takes a moving client's socket out of one event loop, and into another
readiness          answers `GET /ready` for load balancers
proxies            reads the PROXY protocol header of trusted load balancers
client_socket      one SDK connection
write_buffer       the output that a socket has not taken yet
spool_file         the temporary file for large packets that are still arriving
socket_state       what the kernel knows about a socket's unread bytes
mqtt_socket        one MQTT connection, plain or over WebSocket
mqtt_listeners     the additional MQTT ports of `mqtt.listeners`
web_socket         WebSocket framing and origin checks
web_fragments      cuts WebSocket frames where the reads end, so that none is buffered
tls_socket         TLS for one connection
handshakes         the thread that runs TLS handshakes
tls_contexts       chooses each client's key exchange, and keeps the keys of session tickets
certificate_files  loads and reloads the server certificate
client_trust       the clients' authorities and revocation lists: who is revoked, and who is locked out
forged_chains      keeps a forged certificate from being blamed on a revocation list
der                reads fields of certificates and revocation lists
gathering          batches small messages from many clients
polling            reads the sockets of mostly idle devices once per batch
open_files         raises the open-file limit
pausable           read-side backpressure for asyncio protocols
"""
