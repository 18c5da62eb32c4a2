#!/bin/bash
# The commands, flags and metrics that 5ab184aa has added: do they still run, and print what they did?
#
#     uv run bash commands.sh DIRECTORY PORT     in the root of the checkout; both are for a broker that this starts and
#                                                stops: a folder that is empty or missing, and a free port (and the next)
#
# A command that fails, or lacks a key or a flag, is shown with its output; then the exit code is 1.
# RECORD=1 writes the keys into surface.json instead: for a new release, in a folder of its own.
set -u
[ $# = 2 ] || { sed -n '2,8p' "$0"; exit 2; }
# The variables and functions of the scripts of bed5258 and 3efb900.
eval "$(sed -n '/^here=/,/^# scrape PORT/p' "$(dirname "$0")/../bed5258/commands.sh")"
eval "$(sed -n '/^scrape()/,/^}/p' "$here/../3efb900-0.20.9/commands.sh")"
umask 077

mkdir -p "$work/city"
cat > "$city" <<YAML
name: city
data_directory: data
client_port: {port: $port}
mqtt: {port: 0, persistent_policy: block}
metrics: {port: $((port + 1))}
YAML
behind city Ctrl-C kittiwake edge --config "$city"
export KITTIWAKE_URL=$url KITTIWAKE_CONFIG=$city

# An unclear time is published as written.
printf '%s\n' 'time,n' '02/03/2026 10:00,4' > "$work/ambiguous.csv"
behind reader subscribed kittiwake sub 'exists n'
run 0 replay "$work/ambiguous.csv"
said reader '02/03/2026 10:00'
stop reader

# Slowed publishers are reported, also while there are none.
soon '"slowed_publishers"' status --json
scrape
has '^kittiwake_slowed_publishers'
stop city

# Only the authority's key is left.
run 0 tls new broker.example --directory "$work/tls"
find "$work/tls" -type f ! -name ca.key -delete
run 0 tls new broker.example --directory "$work/tls"
[ -s "$work/tls/server.pem" ] || fail "tls new writes no server.pem"
echo "released: $count commands passed"
