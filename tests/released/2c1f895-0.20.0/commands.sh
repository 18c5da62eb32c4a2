#!/bin/bash
# The commands and flags that 2c1f895 has added: do they still run, and print what they did?
#
#     uv run bash commands.sh DIRECTORY PORT     in the root of the checkout; both are for a broker that this starts and
#                                                stops: a folder that is empty or missing, and a free port (and the next)
#
# A command that fails, or lacks a key or a flag, is shown with its output; then the exit code is 1.
# RECORD=1 writes the keys into surface.json instead: for a new release, in a folder of its own.
set -u
[ $# = 2 ] || { sed -n '2,8p' "$0"; exit 2; }
# The variables and functions of the scripts of bed5258 and 7c282db.
eval "$(sed -n '/^here=/,/^# scrape PORT/p' "$(dirname "$0")/../bed5258/commands.sh")"
eval "$(sed -n '/^only()/,/^}/p' "$here/../7c282db-0.18.1/commands.sh")"
umask 077

run 0 autoscaler plan --rate 20000 --subscriptions 1000 --notifications 1 --devices 300000 --json
keys autoscaler-plan
run 0 check 'abs(a - b) > 5 and lower(any(tags)) == "urgent"'

web=$((port + 1))
behind phone service python -uB "$here/phones.py" $web
mkdir -p "$work/city"
cat > "$city" <<YAML
name: city
data_directory: data
client_port: {port: $port}
mqtt: {port: 0}
web: {port: $web, push: {contact: "mailto:air@city.example", endpoints: ["$(awk '/^service/ {print $2}' "$work/out")"]}}
metrics: {port: 0}
conditions:
  warm: {filter: "exists temp then when temp > setpoint per customer, truck", severity: critical}
sinks:
  chat: {filter: exists nothing, strict_order: true, webhook: {url: "http://127.0.0.1:26998/"}}
YAML
behind city Ctrl-C kittiwake up --config "$city"
export KITTIWAKE_URL=$url KITTIWAKE_CONFIG=$city

# A worker group.
behind member subscribed kittiwake sub 'exists truck' --group billing --per truck --partitions 2 --durable --expires 1d
soon billing status --json
only groups
keys status
run 0 pub '[{"customer": "acme", "truck": "T7", "temp": 9, "setpoint": 4}, {"customer": "acme", "truck": "T9", "temp": 9, "setpoint": 4}]'
said member T9
stop member
run 0 dead-letters list billing
run 0 sub --group billing --end-session

# Alarms.
soon T9 alarm list
run 0 alarm acknowledge warm customer=acme truck=T7 --note 'the driver knows'
run 2 alarm mute truck=T7 truck=T9 --for 8h
run 0 alarm mute truck=T9 --for 8h
run 0 alarm list --json
has 'the driver knows'
keys alarm-list
run 0 alarm mutes --json
keys alarm-mutes

# Phones.
said phone registered
soon failing_phones sink list --json
keys sink-list
run 0 sink phones --config "$city" --json
keys sink-phones
phone=$(python -c 'import json, sys; print(json.load(sys.stdin)[0]["id"])' < "$work/out")
run 0 sink phones --delete "$phone" --json
lacks "$phone"
stop city phone
echo "released: $count commands passed"
