# The keys and choices of a cluster's configuration that f96277a3 did not have. Only `kittiwake config check` reads this file.
name: released
data_directory: unused
users: users.yaml
hide_empty: true
client_limits: {worst_case_steps: null}
mqtt: {persistent_policy: block, devices: {file: sensors.csv, key: station, second_key: lat}}
