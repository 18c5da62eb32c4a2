"""Creates, restores and ends durable sessions. The session itself is in `durable/`."""
