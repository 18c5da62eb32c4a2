# The additional sinks of the cluster in data/postgres.*. The scripts put the database in.
sinks:
  steady: {processes: 2, filter: exists step, postgres: {url: "URL", table: steady, columns: {step: bigint}}}
  resized: {processes: 2, filter: exists step, postgres: {url: "URL", table: resized, columns: {step: bigint}}}
