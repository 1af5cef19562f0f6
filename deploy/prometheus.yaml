# Prometheus reads the metrics of the validator in compose.yaml.
global: {scrape_interval: 5s}
scrape_configs:
  - job_name: fedgpt2
    authorization: {credentials_file: /data/.fedgpt2/reporting/dashboard.token}
    static_configs: [{targets: ["127.0.0.1:8090"]}]
