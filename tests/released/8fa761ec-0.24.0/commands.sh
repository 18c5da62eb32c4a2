#!/bin/bash
# The commands, flags and metrics that 8fa761ec has added: do they still run, and print what they did?
#
#     uv run bash commands.sh DIRECTORY PORT     in the root of the checkout; both are for a broker that this starts and
#                                                stops: a folder that is empty or missing, and a free port (and the next)
#
# A command that fails, or lacks a key or a flag, is shown with its output; then the exit code is 1.
# RECORD=1 writes the keys into surface.json instead: for a new release, in a folder of its own.
set -u
[ $# = 2 ] || { sed -n '2,8p' "$0"; exit 2; }
# The variables and functions of the scripts of bed5258, 7c282db and 3efb900.
eval "$(sed -n '/^here=/,/^# scrape PORT/p' "$(dirname "$0")/../bed5258/commands.sh")"
eval "$(sed -n '/^only()/,/^}/p' "$here/../7c282db-0.18.1/commands.sh")"
eval "$(sed -n '/^scrape()/,/^}/p' "$here/../3efb900-0.20.9/commands.sh")"
umask 077

# The trigger `load`, and the shipped policies that use it.
run 0 policy check "$here"/configs/{autoscaler,cost-first,latency-first,workers,every-key-policy}.yaml
run 0 policy schema
has '"load"'
for policy in autoscaler workers; do
    run 0 autoscaler plan --rate 20000 --subscriptions 1000 --notifications 1 --policy "$here/configs/$policy.yaml" --json
done

mkdir -p "$work/city"
cat > "$city" <<YAML
name: city
data_directory: data
client_port: {port: $port}
mqtt: {port: 0}
metrics: {port: $((port + 1))}
processes: {follows: cpu}
YAML
behind city Ctrl-C kittiwake edge --config "$city"
export KITTIWAKE_URL=$url KITTIWAKE_CONFIG=$city

# The load is reported, also by a broker that follows the CPU time.
soon '"load_share": *[0-9]' status --json
cp "$work/out" "$work/status"
only load
keys status
cp "$work/status" "$work/out"
scrape
has '^kittiwake_events_total{.*} [1-9]'
stop city
echo "released: $count commands passed"
