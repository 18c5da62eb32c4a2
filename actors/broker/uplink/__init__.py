"""The sockets and the disk of an uplink, whose decisions are in `cluster/uplink/`.

outbox_file   the outbox in SQLite
connection    keeps one end of an uplink connected
running       runs an uplink
gateway       the two uplinks of `kittiwake edge`: readings go up, and commands come down
"""
