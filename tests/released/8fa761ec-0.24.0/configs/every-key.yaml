# The keys and choices of a cluster's configuration that 5ab184aa did not have. Only `kittiwake config check` reads this file.
name: released
data_directory: unused
autoscaler: every-key-policy.yaml
processes: {follows: load, busy_cores: 0.7}
