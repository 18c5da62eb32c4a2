#!/bin/bash
# The keys and metrics that 46e2722 has added: are they still printed? It has added no command or flag.
#
#     uv run bash commands.sh DIRECTORY PORT     in the root of the checkout; both are for a broker that this starts and
#                                                stops: a folder that is empty or missing, and a free port (and the next)
#
# A command that fails, or lacks a key or a metric, is shown with its output; then the exit code is 1.
# RECORD=1 writes the keys into surface.json instead: for a new release, in a folder of its own.
set -u
[ $# = 2 ] || { sed -n '2,8p' "$0"; exit 2; }
# The variables and functions of the scripts of bed5258, 7c282db and 3efb900.
eval "$(sed -n '/^here=/,/^# scrape PORT/p' "$(dirname "$0")/../bed5258/commands.sh")"
eval "$(sed -n '/^only()/,/^}/p' "$here/../7c282db-0.18.1/commands.sh")"
eval "$(sed -n '/^scrape()/,/^}/p' "$here/../3efb900-0.20.9/commands.sh")"
umask 077

# exported PATTERN: waits until the metrics have this line.
exported() {
    local until=$((SECONDS + 60))
    until cp "$work/status" "$work/out" && scrape && grep -q -- "$1" "$work/out"; do
        [ $SECONDS -lt $until ] || fail "there is no '$1' in the metrics"
        sleep 0.2
    done
}

mkdir -p "$work/city"
cat > "$city" <<YAML
name: city
data_directory: data
client_port: {port: $port}
mqtt: {port: 0}
metrics: {port: $((port + 1))}
YAML
behind city Ctrl-C kittiwake edge --config "$city"
export KITTIWAKE_URL=$url KITTIWAKE_CONFIG=$city

behind member subscribed kittiwake sub 'exists job' --group billing --partitions 2 --durable
soon '"billing"' status --json
cp "$work/out" "$work/status"
only groups
keys status
exported '^kittiwake_group_members{.*group="billing".*} 1\b'
stop member
run 0 pub '{"job": 1}'
exported '^kittiwake_group_backlog{.*group="billing".*} 1\b'
exported '^kittiwake_group_backlog_age_seconds{.*group="billing".*} [1-9]'
run 0 sub --group billing --end-session
exported '^kittiwake_unread_deleted_total{.*cause="deleted".*} 1\b'
stop city
echo "released: $count commands passed"
