# Three voters, two name servers and a proxy on one machine. Build the image first (../container/Dockerfile), and then:
#   docker compose -f deploy/compose/voters.yaml up --wait
#   export NAMESRV_ADDR=127.0.0.1:9900        # the proxy; the name servers themselves are "127.0.0.1:9876;127.0.0.1:9877"
#   docker compose -f deploy/compose/voters.yaml kill n0
#
# A broker announces one address, to clients and to the other brokers. So all servers share the network of one idle container, where
# 127.0.0.1 has the same ports as on the host. A client's container joins it with `network_mode: service:network`.
# After a reboot, or a restart of `network` alone, run `up --force-recreate --wait`.
name: trmq-voters

x-container: &container
  image: localhost/trmq:0.2.0
  pull_policy: never
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges:true]

x-server: &server
  <<: *container
  network_mode: service:network
  stop_grace_period: 60s  # an elected master needs 50 s
  ulimits: {nofile: 65536}

x-voter: &voter
  <<: *server
  depends_on: [names0, names1]  # not on another voter: the first election needs all of them
  environment:
    NAMESRV_ADDR: &names 127.0.0.1:9876;127.0.0.1:9877
    TRMQ_BROKER_NAME: a
    TRMQ_BROKER_IP1: 127.0.0.1
    TRMQ_DLEGER_PEERS: n0-127.0.0.1:40911;n1-127.0.0.1:40921;n2-127.0.0.1:40931

services:
  network:
    <<: *container
    entrypoint: [sleep, infinity]
    init: true
    healthcheck: {test: [CMD, "true"]}
    ports:
      - 127.0.0.1:9876-9877:9876-9877  # name servers
      - 127.0.0.1:10911:10911  # n0
      - 127.0.0.1:10921:10921  # n1
      - 127.0.0.1:10931:10931  # n2
      - 127.0.0.1:9900:9900  # the proxy as a name server
      - 127.0.0.1:9908-9915:9908-9915  # the brokers through the proxy
      - 127.0.0.1:8081:8081  # gRPC
      - 127.0.0.1:5557-5562:5557-5562  # metrics
  n0:
    <<: *voter
    command: serve --voter=n0 --listen-port=10911 --metrics-port=5557
    healthcheck: {test: [CMD, trmq-ready, "5557"]}
    volumes: [n0:/var/lib/trmq]
  n1:
    <<: *voter
    command: serve --voter=n1 --listen-port=10921 --metrics-port=5558
    healthcheck: {test: [CMD, trmq-ready, "5558"]}
    volumes: [n1:/var/lib/trmq]
  n2:
    <<: *voter
    command: serve --voter=n2 --listen-port=10931 --metrics-port=5559
    healthcheck: {test: [CMD, trmq-ready, "5559"]}
    volumes: [n2:/var/lib/trmq]
  names0:
    <<: *server
    command: namesrv --listen-port=9876 --metrics-port=5560
    healthcheck: {test: [CMD, trmq-ready, "5560"]}
    volumes: [names0:/var/lib/trmq]
  names1:
    <<: *server
    command: namesrv --listen-port=9877 --metrics-port=5561
    healthcheck: {test: [CMD, trmq-ready, "5561"]}
    volumes: [names1:/var/lib/trmq]
  proxy:
    <<: *server
    # For clients on other machines, write this machine's address after --advertise, and before the proxy's ports above.
    command: proxy --grpc-port=8081 --remoting-port=9900 --advertise=127.0.0.1 --metrics-port=5562
    healthcheck: {test: [CMD, trmq-ready, "5562"]}
    depends_on: [n0, n1, n2]
    environment: {NAMESRV_ADDR: *names}

volumes:
  n0:
  n1:
  n2:
  names0:
  names1:
