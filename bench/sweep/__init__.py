"""Measure throughput for several cluster sizes, with one core for each process.

    python -m bench.sweep --workload mqtt --sizes w1 w8 --json
    python -m bench.sweep --workload mqtt-persistent --output --tls --one-address --returns-per-s 2 --sizes w1 w8
    python -m bench.sweep --workload geofence --sizes 1-1-1-1 8-8-8-8 w1

`w8` is eight workers, and `w1` the one-process broker. Any other size lists the numbers of connection points, access
points, matchers and exit points. A plain third number means copies of one partition; `PxC` means P partitions with C
copies each. `docs/benchmarks/capacity.md` describes the workloads, slowed time and the results.

In `mqtt-persistent`, each device has its own login, and a role that lets it publish only below its own topic. Mosquitto
gets the same passwords, and an ACL. `bench.peers` compares one worker with brokers that also sync to disk.

`--baseline DIR` also measures another checkout, so a runner may use only APIs that both checkouts have.

Rebalancing is paused until the condition is divided, because the logins' uneven load would move devices back and forth.
`--start-at-keys` connects each device to the worker that will have its key in the condition, as far as equal numbers of
devices allow.

These flags choose how the MQTT clients connect. All but `--away` also apply to Mosquitto and to the baseline.

* `--tls`: All clients use TLS 1.3, with P-256 for the certificate and the key exchange.
* `--one-address`: Each connection of a device reaches a random connection point. Before the rounds, 100 devices per
  connection point reconnect, 400 at a time. The table "per return" has their cost, until their sessions have followed
  their sockets.
* `--storm`: With `--one-address`, all devices reconnect before the rounds, and none waits for the others' logins.
  `bench.herd --mqtt` checks wills and latency in a storm.
* `--returns-per-s N`: With `--one-address`, N devices per second and connection point reconnect during the rounds. The
  table "reconnects" counts them, and those that the broker forced.
* `--away`: Each size with several connection points is measured again without `--start-at-keys`, in the same turns.

With `--baseline`, the clients of `mqtt-persistent` log in in as many parts as there are rounds, and the brokers take
turns. The table "by rounds" has the CPU time of a login in all of a broker's processes. It also has the ratios to the
baseline within a turn, for logins and for the throughput.

`--consumers` measures the last size of `mqtt-persistent` again, with one consumer of everything in place of the 16
filters:

* `shared`: The 16 MQTT subscribers form one shared subscription.
* `group`: A durable worker group with `per="topic"` has one SDK process per worker.
* `sink`: A sink with one process per worker writes to a real PostgreSQL server, without its supervisor and status
  reports. The server is not limited to a core, so the result does not show what a database can take.

The processes of a group or sink have a core each, in addition to the workers'.

`--window N` overloads the cluster of `mqtt-persistent`: each device keeps N readings in flight, however far the
subscribers are behind. The run fails if an acknowledged reading is not delivered.

`--counts` adds two rounds that count the work per publication: lane messages, journal batches, rows, syncs and calls.
`tests/unit/bench/test_production_counts.py` limits these counts for rounds of a fixed size, where they do not depend on
the machine. The column "of w1" is the throughput per core, relative to the one-process broker. `--plot` draws figures 7
to 12 of the E-SilboPS paper, and `--profile` profiles one process of each layer. A size has fewer devices than asked
for if the load generator cannot open that many files.
"""
