# The cluster whose data are in data/. The scripts put ports in.
name: released
data_directory: data
client_port: {port: 0, shared: false}  # so that the scripts can choose the worker of each session
rebalancing: {automatic: false}
mqtt: {port: 0}
web: {enabled: false}
metrics: {port: 0}
durable: {expires_s_max: 2147483647}
output: {path: ../log, all: true, retention_age_s: 1}
conditions:
  configured: exists van then when in_zone(lat, lon, @depots.geojson) lasting 1h ended_for 1h per van at time
