global: {scrape_interval: 10s}
scrape_configs:
  - {job_name: compose-style, dns_sd_configs: [{names: [app], type: A, port: 9100, refresh_interval: 10s}]}
