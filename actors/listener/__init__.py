"""Client sockets of a connection point: TCP, TLS and WebSocket."""
