# Three voters, two name servers and a proxy on one machine. Build the image first (../container/Dockerfile), and then:
#   docker compose -f deploy/compose/voters.yaml up --wait
#   export NAMESRV_ADDR=127.0.0.1:9900
#   docker compose -f deploy/compose/voters.yaml kill n0      # and then: start n0
#
# The servers have no users, so their ports are published only on loopback. Before you change that, give them users:
# ../../docs/tasks/users-and-tls.md
#
# The brokers announce their services' names, which only containers can look up. So clients on the host go through the proxy.
# A client in another container of this file takes "names0:9876;names1:9876" for its name servers.
# No server joins another's network: after a reboot, Docker may start them in the wrong order, and does not try again.
name: trmq-voters

x-server: &server
  image: localhost/trmq:0.5.0
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 60s  # an elected master needs 50 s
  ulimits: {nofile: 65536}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: [no-new-privileges:true]

x-voter: &voter
  <<: *server
  depends_on: [names0, names1]  # not on another voter: the first election needs all of them
  environment:
    NAMESRV_ADDR: &names names0:9876;names1:9876
    TRMQ_BROKER_NAME: a
    TRMQ_DLEGER_PEERS: n0-n0:40911;n1-n1:40911;n2-n2:40911

services:
  n0:
    <<: *voter
    command: serve --no-users --voter=n0 --set=brokerIP1=n0
    ports: ["127.0.0.1:10911:10911", "127.0.0.1:5557:5557"]  # for tools that name one broker; metrics and probes
    volumes: [n0:/var/lib/trmq, backups:/var/backups/trmq]
  n1:
    <<: *voter
    command: serve --no-users --voter=n1 --set=brokerIP1=n1
    ports: ["127.0.0.1:10921:10911", "127.0.0.1:5558:5557"]
    volumes: [n1:/var/lib/trmq, backups:/var/backups/trmq]
  n2:
    <<: *voter
    command: serve --no-users --voter=n2 --set=brokerIP1=n2
    ports: ["127.0.0.1:10931:10911", "127.0.0.1:5559:5557"]
    volumes: [n2:/var/lib/trmq, backups:/var/backups/trmq]
  names0:
    <<: *server
    command: namesrv --no-users --metrics-port=5557
    ports: ["127.0.0.1:5560:5557"]
    volumes: [names0:/var/lib/trmq]
  names1:
    <<: *server
    command: namesrv --no-users --metrics-port=5557
    ports: ["127.0.0.1:5561:5557"]
    volumes: [names1:/var/lib/trmq]
  proxy:
    <<: *server
    # For clients on other machines, write this machine's address after --advertise, and before the ports below.
    command: proxy --no-users --grpc-port=8081 --remoting-port=9900 --advertise=127.0.0.1 --metrics-port=5557
    depends_on: [n0, n1, n2]
    environment: {NAMESRV_ADDR: *names}
    ports:
      - 127.0.0.1:9900:9900  # the proxy as a name server
      - 127.0.0.1:9876:9900  # the same, at the ports where clients expect name servers
      - 127.0.0.1:9877:9900
      - 127.0.0.1:9908-9915:9908-9915  # the brokers through the proxy
      - 127.0.0.1:8081:8081  # gRPC
      - 127.0.0.1:5562:5557
  network:
    <<: *server
    # Only for a client's container with `network_mode: service:network`. At 127.0.0.1, it finds the same ports as a client on the host.
    entrypoint:
      - sh
      - -c
      - for rule; do socat "TCP4-LISTEN:$${rule%=*},fork,reuseaddr,nodelay,backlog=1024" "TCP4:$${rule#*=},nodelay" & done; wait
      - forward
    command: >
      9876=proxy:9900 9877=proxy:9900 9900=proxy:9900 8081=proxy:8081
      9908=proxy:9908 9909=proxy:9909 9910=proxy:9910 9911=proxy:9911 9912=proxy:9912 9913=proxy:9913 9914=proxy:9914 9915=proxy:9915
      10911=n0:10911 10921=n1:10911 10931=n2:10911
      5557=n0:5557 5558=n1:5557 5559=n2:5557 5560=names0:5557 5561=names1:5557 5562=proxy:5557
    init: true  # as process 1, the shell would ignore SIGTERM
    healthcheck: {test: [CMD, trmq-ready, "5562"]}
    depends_on: [proxy]

volumes:
  n0:
  n1:
  n2:
  names0:
  names1:
  backups:
