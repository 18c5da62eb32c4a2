# The keys of a cluster's configuration that 3efb900 did not have. Only `kittiwake config check` reads this file.
name: released
data_directory: unused
client_limits: {worst_case_steps: 100000}
