# A relay on one ScyllaDB node, to try it out. Production needs three nodes, and the licence has limits: see docs/operating/scylladb.md.
#
#   docker compose -f deploy/compose.scylla.yaml up
#
# The relay prints its first invite to the log. Its certificate is self-signed; to get it for `--ca`:
#
#   docker compose -f deploy/compose.scylla.yaml cp relay:/data/dev-cert.pem .
name: drover
services:
  scylla:
    image: scylladb/scylla:2026.1
    # A single node must sync its commit log before it acknowledges a write. The version check would contact the vendor.
    command: --smp 1 --memory 1G --overprovisioned 1 --disable-version-check --commitlog-sync batch --commitlog-sync-batch-window-in-ms 2
    volumes: [scylla:/var/lib/scylla]
    healthcheck:
      test: [CMD, cqlsh, scylla, -e, SELECT key FROM system.local]
      interval: 5s
      retries: 30
    restart: unless-stopped
  relay:
    build:
      context: ..
      dockerfile: deploy/Containerfile
    environment:
      WEALD_RELAY_HOSTNAME: localhost:8443
      WEALD_RELAY_TLS: dev
      WEALD_RELAY_DATABASE_URL: scylla://scylla/drover
    ports: ["127.0.0.1:8443:8443", "127.0.0.1:8443:8443/udp"]
    volumes: [relay:/data]
    depends_on:
      scylla:
        condition: service_healthy
    # Closing the clients and leaving the keyspace can take longer than the default of 10 s.
    stop_grace_period: 30s
    restart: unless-stopped
volumes:
  scylla:
  relay:
