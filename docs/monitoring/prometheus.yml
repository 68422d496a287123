# Replace 10.0.0.1 and 10.0.0.2 with two addresses from `cube node ls`.
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [/etc/prometheus/alerts.yml]

scrape_configs:
  - job_name: cube                              # the nodes
    honor_labels: true
    authorization: &token {type: Bearer, credentials_file: /run/secrets/metrics-token}
    tls_config: &ca {ca_file: /etc/prometheus/ca.crt}
    http_sd_configs:                            # two nodes, in case one is down
      - {url: "https://10.0.0.1:7700/v1/nodes?format=prometheus", authorization: *token, tls_config: *ca}
      - {url: "https://10.0.0.2:7700/v1/nodes?format=prometheus", authorization: *token, tls_config: *ca}
    relabel_configs:
      - {source_labels: [__meta_cube_cluster], target_label: cluster}
      - {source_labels: [__meta_cube_node], target_label: node}

  - job_name: cube-tasks                        # every port named `metrics`
    http_sd_configs:
      - {url: "https://10.0.0.1:7700/v1/services?format=prometheus", authorization: *token, tls_config: *ca}
      - {url: "https://10.0.0.2:7700/v1/services?format=prometheus", authorization: *token, tls_config: *ca}
    relabel_configs:
      - {source_labels: [__meta_cube_port], regex: metrics, action: keep}
      - {source_labels: [__meta_cube_cluster], target_label: cluster}
      - {source_labels: [__meta_cube_job], target_label: job}
      - {source_labels: [__meta_cube_task], target_label: task}
