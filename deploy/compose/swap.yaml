# A file as for Apache's image, with only the image's name changed: ../../docs/tasks/swap.md. Build the image first, and then:
#   docker compose -f deploy/compose/swap.yaml up --wait
name: trmq-swap

x-rocketmq: &rocketmq
  image: localhost/trmq:0.5.0
  environment: {NAMESRV_ADDR: "names:9876", JAVA_OPT_EXT: -Xmx256m}

services:
  names:
    <<: *rocketmq
    command: sh mqnamesrv
    healthcheck:
      test: grep "boot success" ~/logs/rocketmqlogs/namesrv.log
  broker:
    <<: *rocketmq
    command: bash -c "echo autoCreateTopicEnable=false >> ../conf/broker.conf && exec ./mqbroker -c ../conf/broker.conf"
    volumes: [store:/home/rocketmq/store]
    depends_on: [names]
    healthcheck:
      test: sh mqadmin clusterList | grep broker-a
  topics:
    <<: *rocketmq
    command: sh mqadmin updateTopic -c DefaultCluster -t orders
    depends_on: {broker: {condition: service_healthy}}
  proxy:
    <<: *rocketmq
    command: sh mqproxy
    configs: [{source: proxy, target: /home/rocketmq/rocketmq-5.3.2/conf/rmq-proxy.json}]
    ports: [127.0.0.1:8080:8080, 127.0.0.1:8081:8081]
    depends_on: {topics: {condition: service_completed_successfully}}

configs:
  proxy: {file: swap-proxy.json}

volumes:
  store:
