# The keys of a cluster's configuration that 7fb84452 did not have. program.py puts ports in, and starts it.
name: released
data_directory: data
client_port: {port: 0}
mqtt:
  port: 0
  payloads:
    - {topic: "text/{van}", attributes: {lat: latlng, lon: latlng}}
    - {topic: "point/{van}", attributes: {lat: at, lon: at}}
    - {topic: "scaled/{van}", attributes: {lat: y, lon: x}, units_per_degree: 10000000}
    - {topic: "listed/{van}"}
  devices: {file: devices.csv, latitude: north, longitude: east}
web: {port: 0, api: true, zones: [depots], positions: all, readings: {station: van}}
metrics: {port: 0}
output: {path: output, all: true, segment_age_s: 1}
conditions:
  depots: exists van then when in_zone(lat, lon, @depots.geojson) per van
