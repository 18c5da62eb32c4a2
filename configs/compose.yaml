# The broker, PostgreSQL, Prometheus and Grafana on one machine, for Docker Compose.
# The containers use the host's network, and listen only on loopback. See docs/how-to/compose.md.
name: kittiwake

x-service: &service
  network_mode: host                  # the broker's processes serve their metrics on ports that change
  restart: unless-stopped
  logging: {driver: local}            # rotates the logs

services:
  broker:
    <<: *service
    build:
      context: ${KITTIWAKE_SOURCE:-..}   # the root of the clone
      dockerfile: configs/Containerfile
      args: {EXTRAS: spark}
    command: [kittiwake, up]
    environment:
      KITTIWAKE_CONFIG: /etc/kittiwake/broker.yaml
      PGPASSWORD: &writer ${WRITER_PASSWORD:?set it in .env}
    configs: [{source: broker, target: /etc/kittiwake/broker.yaml}]
    volumes: ["broker:/var/lib/kittiwake"]
    init: true
    shm_size: 512m                    # for Ray's object store
    stop_grace_period: 2m
    depends_on:
      postgres: {condition: service_healthy}

  postgres:
    <<: *service
    image: docker.io/library/postgres:17
    command: [postgres, --listen_addresses=127.0.0.1]
    environment:
      PGPORT: "5433"                  # leaves 5432 to a PostgreSQL on the host
      POSTGRES_INITDB_ARGS: --auth-host=scram-sha-256   # by default, logins from loopback need no password
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?set it in .env}
      WRITER_PASSWORD: *writer
      READER_PASSWORD: &reader ${READER_PASSWORD:?set it in .env}
    configs: [{source: database, target: /docker-entrypoint-initdb.d/kittiwake.sql}]
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck:
      test: [CMD, pg_isready, --host=127.0.0.1, --username=postgres]
      interval: 5s
      start_period: 2m

  prometheus:
    <<: *service
    image: docker.io/prom/prometheus:v3.13.4
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --web.listen-address=127.0.0.1:9090
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ./rules:/etc/prometheus/rules:ro,z
      - prometheus:/prometheus

  grafana:
    <<: *service
    image: docker.io/grafana/grafana:13.2.6
    environment:
      GF_SERVER_HTTP_ADDR: 127.0.0.1
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_PASSWORD:?set it in .env}
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      KITTIWAKE_DASHBOARDS: /etc/grafana/kittiwake
      KITTIWAKE_PROMETHEUS_URL: http://127.0.0.1:9090
      KITTIWAKE_POSTGRES_ADDRESS: 127.0.0.1:5433
      KITTIWAKE_POSTGRES_DATABASE: sensors
      KITTIWAKE_POSTGRES_SSLMODE: disable
      KITTIWAKE_POSTGRES_USER: grafana
      KITTIWAKE_POSTGRES_PASSWORD: *reader
    volumes:
      - ./grafana/dashboards:/etc/grafana/kittiwake:ro,z
      - ./grafana/provisioning/dashboards:/etc/grafana/provisioning/dashboards:ro,z
      - ./grafana/provisioning/datasources:/etc/grafana/provisioning/datasources:ro,z
      - grafana:/var/lib/grafana

configs:
  broker:                             # write $$ for a dollar sign
    content: |
      name: compose
      data_directory: /var/lib/kittiwake/data
      output: {path: output, all: true, retention_age_s: 604800}
      web: {grafana: "http://127.0.0.1:3000"}
      pipeline:
        to: /var/lib/kittiwake/lake
        tables:
          readings: {filter: exists station, key: station, every: [1h, 1d]}
        postgres: {url: "postgresql://writer@127.0.0.1:5433/sensors"}
  database:                           # runs once, when the database is created
    content: |
      \getenv writer WRITER_PASSWORD
      \getenv reader READER_PASSWORD
      CREATE USER writer PASSWORD :'writer';
      CREATE USER grafana PASSWORD :'reader';
      CREATE DATABASE sensors OWNER writer;
      \connect sensors
      ALTER DEFAULT PRIVILEGES FOR USER writer GRANT SELECT ON TABLES TO grafana;

volumes:
  broker:
  postgres:
  prometheus:
  grafana:
