# A broker for common devices: presets name each reading's station, time and position.
# Keep the entries that you need. The first entry whose topic matches applies; see docs/reference/payloads.md.
output: {path: output, all: true, retention_age_s: 604800, retention_bytes: 8589934592}
mqtt:
  payloads:
    - preset: the-things-stack
    - preset: chirpstack
    - preset: zigbee2mqtt
    - preset: tasmota
    - preset: owntracks
    - preset: sensor.community
    - preset: fiware
    - preset: homie
    - preset: telegraf
    - preset: shelly
    - preset: esphome  # last, because it takes every `+/status` and `+/debug` that no earlier entry matches
  # devices: sensors.csv  # positions of fixed sensors, in the columns station, lat and lon
