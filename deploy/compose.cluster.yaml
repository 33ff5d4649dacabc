# Three relays on one ScyllaDB node, to try a cluster out. This file has not been run. Production needs separate machines,
# three database nodes and a load balancer: see docs/operating/cluster.md.
#
#   export DROVER_NODE_SECRET=$(openssl rand -hex 32)
#   docker compose -f deploy/compose.cluster.yaml up -d
#   docker compose -f deploy/compose.cluster.yaml exec relay1 drover node list
#
# One of the relays prints the first invite to its log. Clients can use any of the ports 8443 to 8445; links and uploads
# go to 8443. The certificate is self-signed; to get it for `--ca`:
#
#   docker compose -f deploy/compose.cluster.yaml cp relay1:/tls/cert.pem .
name: drover-cluster
x-relay: &relay
  build:
    context: ..
    dockerfile: deploy/Containerfile
  environment:
    WEALD_RELAY_HOSTNAME: localhost:8443
    WEALD_RELAY_TLS: file
    DROVER_TLS_CERT_FILE: /tls/cert.pem
    DROVER_TLS_KEY_FILE: /tls/key.pem
    WEALD_RELAY_DATABASE_URL: scylla://scylla/drover
    WEALD_RELAY_STORAGE_URL: file:///blobs
    DROVER_NODE_SECRET: ${DROVER_NODE_SECRET:?make one with openssl rand -hex 32}
  depends_on:
    scylla:
      condition: service_healthy
    setup:
      condition: service_completed_successfully
  # Handing over, closing the clients and leaving can take longer than the default of 10 s.
  stop_grace_period: 30s
  restart: unless-stopped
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
  # Makes the certificate that all nodes share, and gives it and the blob folder to the relays' user.
  setup:
    # An image with openssl.
    image: buildpack-deps:trixie-curl
    command:
      - sh
      - -ec
      - |
        [ -e /tls/cert.pem ] || openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 \
          -subj /CN=localhost -addext subjectAltName=DNS:localhost -keyout /tls/key.pem -out /tls/cert.pem
        chown 65532:65532 /blobs /tls/key.pem
    volumes: [blobs:/blobs, tls:/tls]
  relay1:
    <<: *relay
    ports: ["127.0.0.1:8443:8443", "127.0.0.1:8443:8443/udp"]
    volumes: [relay1:/data, blobs:/blobs, tls:/tls]
  relay2:
    <<: *relay
    ports: ["127.0.0.1:8444:8443", "127.0.0.1:8444:8443/udp"]
    volumes: [relay2:/data, blobs:/blobs, tls:/tls]
  relay3:
    <<: *relay
    ports: ["127.0.0.1:8445:8443", "127.0.0.1:8445:8443/udp"]
    volumes: [relay3:/data, blobs:/blobs, tls:/tls]
volumes:
  scylla:
  blobs:
  tls:
  relay1:
  relay2:
  relay3:
