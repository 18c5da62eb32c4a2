"""The path of a publication from its client to an access point, and its acknowledgement."""
