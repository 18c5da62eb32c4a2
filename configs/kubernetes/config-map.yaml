# The cluster's configuration and scaling policy. Every pod mounts them in /etc/kittiwake, beside the Secrets' files.
apiVersion: v1
kind: ConfigMap
metadata:
  name: kittiwake-0-27-0
data:
  cluster.yaml: |
    name: kittiwake                           # identifies the state in the store, so keep it when you upgrade
    data_directory: /var/lib/kittiwake/data   # local to each pod; the state is in the store
    autoscaler: autoscaler.yaml
    users: users.yaml                         # kept in the store; change it with `kittiwake user`

    layers:
      connection_points: 3                    # one for each worker, so that every worker is ready
      access_points: 2
      matchers: 1
      matcher_copies: 2
      exit_points: 2

    store:
      url: postgresql://kittiwake@postgres-rw/kittiwake?sslmode=verify-full&sslrootcert=/etc/kittiwake/store-ca.pem
      password_file: store.secret

    client_port:
      host: 0.0.0.0
      port: 7400
      advertise: broker.city.example:7400     # the Service's public name
      ready_port: 7401
      tls: {certificate: server.pem, key: server.key}

    mqtt:
      port: 8883

    lanes:
      ports: 7500-7599
      tls: {ca: lanes-ca.pem, certificate: lanes.pem, key: lanes.key}

    ray:
      address: auto
      grow: true
      cpus_per_role: 0.4                      # 10 processes fit on a worker, so the cluster needs three workers
      spares: 1

    # The memory budgets of one connection point, 1 GiB in all. It can use three times as much, and a worker with
    # 8 GiB may run two connection points beside eight other processes.
    durable: {session_bytes: 268435456, total_bytes: 268435456}
    valid: {bytes: 134217728}
    folding: {bytes: 402653184}

    # output:                                 # the head and the workers need the S3 credentials
    #   path: s3://city/matched
    #   retention_age_s: 7d
  autoscaler.yaml: |
    apiVersion: kittiwake/v1
    kind: ScalingPolicy
    metadata:
      name: kubernetes
    layers:
      connection_point:
        min_replicas: 3
        max_replicas: 8
        triggers: [{type: load, target: 0.6}]
      access_point:
        min_replicas: 2
        max_replicas: 8
        triggers: [{type: load, target: 0.6}]
      matcher:
        min_replicas: 2
        max_replicas: 16
        triggers: [{type: load, target: 0.6}]
      exit_point:
        min_replicas: 2
        max_replicas: 8
        triggers: [{type: load, target: 0.6}]
