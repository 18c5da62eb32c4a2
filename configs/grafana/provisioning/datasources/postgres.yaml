# Tells Grafana where the pipeline's aggregates are, for the dashboard of readings.
# Grafana reads the variables from its environment. Use a database user that may only read.
apiVersion: 1
datasources:
  - name: Kittiwake readings
    uid: kittiwake-postgres
    type: grafana-postgresql-datasource
    access: proxy
    url: ${KITTIWAKE_POSTGRES_ADDRESS}          # as 127.0.0.1:5432
    user: ${KITTIWAKE_POSTGRES_USER}
    jsonData:
      database: ${KITTIWAKE_POSTGRES_DATABASE}
      sslmode: ${KITTIWAKE_POSTGRES_SSLMODE}    # disable, require, verify-ca or verify-full
    secureJsonData:
      password: $KITTIWAKE_POSTGRES_PASSWORD    # with braces, Grafana would also expand a $ in the password
