# The cluster whose data are in data/. The scripts put ports in.
name: released
data_directory: data
client_port: {port: 0, shared: false}  # so that the scripts can choose the worker of each session
mqtt: {port: 0}
web: {port: 0, password_file: web.secret, conditions: [warm], push: {contact: "mailto:air@city.example", endpoints: ["http://127.0.0.1:0/phones"]}}
metrics: {port: 0}
durable: {expires_s_max: 2147483647}
folding: {divide_keys: 10}
output: {path: output, all: true, segment_age_s: 3600}
sinks:
  pager:
    filter: exists condition and condition_severity == 'critical'
    strict_order: true
    webhook: {url: "http://127.0.0.1:0/pager"}
