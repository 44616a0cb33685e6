# One broker with its name server. Build the image first (../container/Dockerfile), and then:
#   docker compose -f deploy/compose/single.yaml up --wait
name: trmq

services:
  trmq:
    image: localhost/trmq:0.5.0
    pull_policy: never
    environment:
      # This broker has no users, so its ports below are published only on loopback. Before you change that, give it users:
      # ../../docs/tasks/users-and-tls.md
      TRMQ_AUTHENTICATION_ENABLED: "false"
      # The address that clients get for the broker. For clients in other containers of this file, write `trmq`.
      TRMQ_BROKER_IP1: 127.0.0.1
      # The proxy for remoting clients. For clients on other machines, write this machine's address, here and before its ports below.
      TRMQ_REMOTING_ACCESS_ADDR: 127.0.0.1
      TRMQ_REMOTING_LISTEN_PORT: "9900"
    ports:
      - 127.0.0.1:9876:9876  # name server
      - 127.0.0.1:10911:10911  # broker
      - 127.0.0.1:9900:9900  # the proxy as a name server
      - 127.0.0.1:9908-9910:9908-9910  # the broker through the proxy
      - 127.0.0.1:8081:8081  # gRPC
      - 127.0.0.1:5557:5557  # metrics
    volumes: [data:/var/lib/trmq, backups:/var/backups/trmq]
    restart: unless-stopped
    stop_grace_period: 60s
    ulimits: {nofile: 65536}
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: [no-new-privileges:true]

volumes:
  data:
  backups:
