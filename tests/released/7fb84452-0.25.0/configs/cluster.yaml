# The cluster whose data are in data/. The scripts put ports in.
name: released
data_directory: data
client_port: {port: 0, shared: false}  # so that the scripts can choose the worker of each session
rebalancing: {automatic: false}
mqtt: {port: 0, will_hold_s: 15}
web: {enabled: false}
metrics: {port: 0}
durable: {expires_s_max: 2147483647}
output: {path: ../log, all: true, segment_age_s: 3600}  # outside the data directory, so that its owner is checked
