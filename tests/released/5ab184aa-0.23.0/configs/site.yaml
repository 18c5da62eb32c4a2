# The broker of program.py. The script puts ports in.
name: site
data_directory: data
client_port: {port: 0}
mqtt: {port: 0, persistent_policy: block}
metrics: {port: 0}
hide_empty: true
flow: {stall_ms: 10m}
durable: {queue_messages: 100}
