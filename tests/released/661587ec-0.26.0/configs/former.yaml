# The cluster whose output that of cluster.yaml has taken over. The scripts put ports in.
name: released
data_directory: data
client_port: {port: 0}
mqtt: {port: 0}
metrics: {port: 0}
output: {path: ../log, all: true, retention_age_s: 3153600000}
