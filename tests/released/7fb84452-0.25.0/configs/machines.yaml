# A cluster of three or more machines that survives the loss of any one of them.
#
# Every machine needs this file, and the files that it names, at the same path.
# See docs/how-to/run-on-several-machines.md.
name: city

store:                   # sessions, retained messages, rule state and users
  # sslrootcert is the absolute path of the CA certificate that signed the database's certificate.
  url: postgresql://kittiwake@db1,db2,db3/kittiwake?sslmode=verify-full&sslrootcert=/etc/ssl/certs/ca-certificates.crt
  password_file: store.secret

output:                  # the log of matched publications
  path: s3://city/matched
  retention_age_s: 604800

ray:
  address: head.city.example:6379   # Ray's head
  cpus_per_role: 0.5     # cores reserved per process; after a loss, the other machines need free cores for all

layers:                  # each layer is spread over the machines
  connection_points: 3
  access_points: 2
  matchers: 1
  matcher_copies: 2
  exit_points: 2

client_port:
  host: 0.0.0.0
  port: 7400
  advertise: broker.city.example:7400   # a DNS name with the address of every node, or of a load balancer
  # proxies: [10.0.0.5]                 # the load balancer, if any, as the machines see it
  ready_port: 7401
  tls:
    certificate: server.pem
    key: server.key

mqtt:
  port: 8883

lanes:                   # the connections between the cluster's processes
  ports: 7500-7599       # allow these ports, and Ray's, between the machines
  tls:
    ca: lanes-ca.pem
    certificate: lanes.pem
    key: lanes.key
