#!/bin/bash
# The commands and flags that 661587ec has added: do they still run, and print what they did?
#
#     uv run bash commands.sh DIRECTORY PORT     in the root of the checkout; both are for a broker that this starts and
#                                                stops: a folder that is empty or missing, and a free port (and the next)
#
# A command that fails, or lacks a key or a flag, is shown with its output; then the exit code is 1.
# RECORD=1 writes the keys into surface.json instead: for a new release, in a folder of its own.
set -u
[ $# = 2 ] || { sed -n '2,8p' "$0"; exit 2; }
# The variables and functions of the script of bed5258.
eval "$(sed -n '/^here=/,/^# scrape PORT/p' "$(dirname "$0")/../bed5258/commands.sh")"
umask 077

mkdir -p "$work/city/data"
cp "$here"/configs/{depots.geojson,devices.csv} "$work/city"
cp "$here/configs/users.yaml" "$work/city/data"
zones=$work/city/depots.geojson

# Area files, without a broker.
printf 'van,time,lat,lon\nV1,2026-01-01T10:00Z,60.17,24.94\nV1,2026-01-01T10:02Z,0,0\nV1,2026-01-01T10:20Z,60.14,24.94\nV1,2026-01-01T10:30Z,60.14,24.94\n' > "$work/trip.csv"
run 0 check "exists van then when in_zone(lat, lon, @$zones#code) lasting 1m ended_for 5m per van at time" --against "$work/trip.csv"
has 'entered'
has 'left'
for feature in Yard code=Y; do
    run 0 check "within(lat, lon, @$zones#$feature)"
    has '60\.18'
    lacks '60\.16'
done

cat > "$city" <<YAML
name: city
data_directory: data
client_port: {port: $port}
mqtt: {port: 0}
metrics: {port: 0}
conditions:
  configured: exists van then when in_zone(lat, lon, @depots.geojson) per van
YAML
behind city Ctrl-C kittiwake edge --config "$city"
export KITTIWAKE_URL=$url KITTIWAKE_CONFIG=$city KITTIWAKE_USER=boss KITTIWAKE_PASSWORD=not-a-real-secret-boss

# A changed file of zones applies after `--replace` or `reload`.
rule="exists van then when in_zone(lat, lon, @$zones) per van"
run 0 condition define defined "$rule"
run 0 condition show defined --json
keys 'condition show'
lacks depots.geojson
behind results subscribed kittiwake sub 'condition in ("configured", "defined")'
run 0 pub '{"van": "V1", "lat": 60.11, "lon": 24.94}'
said results 'South depot'
sed -i 's/South depot/Old depot/' "$zones"
run 0 condition define defined "$rule" --replace
said results 'defined.*Old depot\|Old depot.*defined'
run 0 reload
said results 'configured.*Old depot\|Old depot.*configured'
stop results

# A missing user is listed.
sed -i '/^  bob:/d' "$work/city/data/users.yaml"
soon 'bob.*missing' user list
run 0 user list --json
keys 'user list'

# `status` works without the file.
rm "$zones"
soon '"members"' status --json
echo "released: $count commands passed"
