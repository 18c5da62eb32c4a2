# The cluster of program.py. The script puts ports in.
name: site
data_directory: data
client_port: {port: 0}
mqtt: {port: 0}
web: {enabled: false}
metrics: {port: 0}
processes: {follows: load}
