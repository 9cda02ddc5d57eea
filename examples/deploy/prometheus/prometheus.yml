# Start each job with THESEUS_METRICS_PORT=9400 and THESEUS_METRICS_ADDRESS=0.0.0.0, and list your hosts below.
# An agent runs only while its job does, so `up == 0` is normal for an idle host.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: theseus
    static_configs:
      - targets: ["node0:9400", "node1:9400"]
  - job_name: leveller  # leveller controller --metrics-port 9401
    static_configs:
      - targets: ["node0:9401"]
