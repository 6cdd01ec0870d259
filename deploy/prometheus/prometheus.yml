# Scrapes one coordinator on this machine: `trypact serve --http-listen 127.0.0.1:7080`.
#   prometheus --config.file=deploy/prometheus/prometheus.yml
# In the network of the Compose file, use dns_sd_configs for the name coordinator and port 7080.
global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: trypact
    # A token with the scope viewer only, such as the shop's `prometheus/token`:
    #   (umask 077; trypact token create prometheus --scope viewer > deploy/prometheus/token)
    authorization:
      credentials_file: token
    static_configs:
      - targets: ["127.0.0.1:7080"]
