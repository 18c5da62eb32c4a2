# The broker whose data are in data/crashed.tar.gz. The scripts put ports in.
name: released
data_directory: data
client_port: {port: 0}
mqtt: {port: 0}
web: {enabled: false}
metrics: {port: 0}
durable: {expires_s_max: 2147483647}
