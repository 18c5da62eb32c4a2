# The keys of a cluster's configuration that ff57505 did not have. Only `kittiwake config check` reads this file.
name: released
data_directory: unused
client_limits: {computed_steps: 5000}
transitions: {wave_floor_bytes: 0}
rebalancing: {follow_keys: false}
conditions:
  weak: {filter: volts < nominal * 0.9 then when any(cells) < 3 per truck}
sinks:
  hook: {filter: lower(state) == "on", strict_order: true, webhook: {url: "http://127.0.0.1:26998/"}}
  archive: {filter: "*", processes: 8, postgres: {url: "postgresql://kittiwake@127.0.0.1:26998/unused", table: readings}}
