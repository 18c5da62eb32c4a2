# The cluster whose data are in data/recorded.tar.gz. The scripts put ports in.
name: released
data_directory: data
client_port: {port: 0}
mqtt: {port: 0}
web: {enabled: false}
metrics: {port: 0}
autoscaler: workers.yaml
