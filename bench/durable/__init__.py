"""The throughput of durable delivery on each store, and the cost of TLS between machines."""
