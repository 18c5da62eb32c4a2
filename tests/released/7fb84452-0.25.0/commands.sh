#!/bin/bash
# The commands and flags that 7fb84452 has added: do they still run, and print what they did?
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

# Several machines.
for role in head node up; do
    run 0 config show service --role $role --config "$here/configs/machines.yaml"
    has '^ExecStart='
done
run 0 config show haproxy-reload
has 'core\.'

mkdir -p "$work/city/data"
cp "$here/configs/users.yaml" "$work/city/data"
cat > "$city" <<YAML
name: city
data_directory: data
client_port: {port: $port}
mqtt: {port: 0}
metrics: {port: 0}
YAML
behind city Ctrl-C kittiwake edge --config "$city"
export KITTIWAKE_URL=$url KITTIWAKE_CONFIG=$city KITTIWAKE_USER=device KITTIWAKE_PASSWORD=not-a-real-secret-device

echo not-a-real-key > "$work/city/data/console.key"  # as `kittiwake up` leaves it
run 0 web --print-key
has not-a-real-key

# Clients and their sessions.
for name in old-1 old-2 truck; do
    behind $name subscribed kittiwake sub 'exists n' --durable --client-id device/$name
done
stop old-1 old-2
run 0 clients list truck --connected --order waiting --top 5 --json
has device/truck
keys 'clients list'
soon device/old-2 clients --offline
lacks device/truck
run 0 clients disconnect device/truck
run 1 clients disconnect device/old-1
run 0 clients delete device/old-1
run 1 clients delete device/old-1
run 1 clients delete --prefix device/ --offline  # nobody confirms it
run 0 clients delete --prefix device/old- --offline --yes
run 0 clients list --prefix device/
lacks device/old-
stop truck

# A user who is missing can be removed, and a device that only a certificate admits can be banned.
sed -i '/^  replaced:/d' "$work/city/data/users.yaml"
run 0 user remove replaced
echo 'certificates: {role: all}' >> "$work/city/data/users.yaml"
run 0 user disable stolen
run 0 user list --json
has '"stolen"'

# A second cluster cannot take the data directory.
sed 's/^name: city/name: trial/' "$city" > "$work/city/trial.yaml"
stop city
run 1 edge --config "$work/city/trial.yaml" --fresh
echo "released: $count commands passed"
