global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: trmq
    # authorization: {credentials_file: metrics-token}  # for servers with users: a file with their metricsToken
    static_configs:
      - targets: ["127.0.0.1:5557"]  # the metrics port of each broker, name server and controller
