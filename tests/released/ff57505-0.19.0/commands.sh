#!/bin/bash
# The command that ff57505 has added: does it still run, and do what it did?
#
#     uv run bash commands.sh DIRECTORY PORT     in the root of the checkout; the folder is empty or missing
#
# A command that fails is shown with its output; then the exit code is 1. None prints JSON or uses the port.
set -u
[ $# = 2 ] || { sed -n '2,6p' "$0"; exit 2; }
# The variables and functions of bed5258's script.
eval "$(sed -n '/^here=/,/^# scrape PORT/p' "$(dirname "$0")/../bed5258/commands.sh")"
umask 077

# is_checkpointed FILE: the sessions are in their table, and the format is not that of a file with a log.
is_checkpointed() {
    python -c 'import sqlite3, sys
number, sessions = sqlite3.connect(sys.argv[1]).execute("SELECT user_version, (SELECT count(*) FROM sessions) FROM pragma_user_version").fetchone()
sys.exit(number > 1000 or not sessions)' "$1"
}

for way in config:config.yaml directory:data; do
    flag=${way%:*}
    mkdir -p "$work/$flag" && tar --no-same-owner -xzf "$here/data/killed.tar.gz" -C "$work/$flag" || fail "unpacking"
    run 0 store checkpoint "--$flag" "$work/$flag/${way#*:}"
    for slot in 0 1; do
        is_checkpointed "$work/$flag/data/sessions-$slot.db" || fail "kittiwake store checkpoint --$flag: the log of slot $slot is not in the tables"
    done
done
run 0 store checkpoint --directory "$work/directory/data"  # without a log
echo "released: $count commands passed"
