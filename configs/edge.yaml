# A gateway that forwards readings to a cluster, under its owner's privacy rules.
# Start it with: kittiwake edge edge.yaml
name: house-7
data_directory: data

upstream:
  url: kittiwakes://broker.city.example:7400
  user: house-7
  password_file: upstream.secret
prefix: houses/7/                    # upstream, home/kitchen becomes houses/7/home/kitchen
outbox: {bytes: 1GB, age: 30d}
down: ['topic starts_with "houses/7/commands/"']

privacy:                             # read again whenever this file changes
  never: kind == "door" or exists patient
  without: [name, "camera.*"]
  coarsen:
    - {place: [lat, lon], metres: 1000}
    - {number: power, step: 100}
  set: {house: 7}
