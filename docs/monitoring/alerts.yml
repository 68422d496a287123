# Alert rules for problems that need human action. docs/reference/metrics.md explains each rule. `command` suggests
# what to run next. Failovers, agent restarts and rollouts do not trigger these alerts.
groups:
  - name: cube
    rules:
      - alert: CubeNoAgents
        expr: absent(cube_build_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: no agent sends metrics; either all are down, or Prometheus lacks a valid token
          command: cube status

      - alert: CubeNoQuorum
        expr: max by (cluster) (cube_raft_has_quorum) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "no quorum: the cluster is read-only; running tasks are not affected"
          command: cube status

      - alert: CubeNodeDown
        expr: max by (cluster, node) (cube_node_up) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is down"
          command: cube node show {{ $labels.node }}

      # Lost quorum and down nodes have their own alerts. An agent reports no metrics while it is catching up
      # with its cluster.
      - alert: CubeNodeNotReady
        expr: >-
          max by (cluster, node, instance) (cube_node_ready) == 0
          and on (cluster) (max by (cluster) (cube_raft_has_quorum) == 1)
          or max by (cluster, node, instance) (up{job="cube"}) == 0
          and on (cluster, node) (max by (cluster, node) (cube_node_up) == 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: the agent on {{ or $labels.node $labels.instance }} runs, but is not ready
          command: cube --addr {{ $labels.instance }} status

      # Every problem in `cube status` that has no rule of its own. Its code may change while it lasts.
      - alert: CubeProblem
        expr: >-
          max by (cluster, subject)
          (cube_problems{code!~"node_.*|backup_.*|standby_behind|max_loss_unmet|failed_over|awaits_promotion"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} needs attention"
          command: cube why

      - alert: CubeDiskFull
        expr: >-
          max by (cluster, node, instance) (cube_node_disk_bytes{kind="used"})
          / max by (cluster, node, instance) (cube_node_disk_bytes{kind="total"}) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: the disk of {{ or $labels.node $labels.instance }} is {{ $value | humanizePercentage }} full
          command: cube node gc {{ or $labels.node $labels.instance }}

      - alert: CubeBackupOld
        expr: time() - max by (cluster) (cube_backup_timestamp_seconds) > 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: no backup of the cluster's state in the last 2 days
          command: cube status

      # Failed backups are retried, so one failure does not fire this alert.
      - alert: CubeVolumeNotBackedUp
        expr: max by (cluster, volume, node) (cube_volume_backup_status{status="ok"}) == 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: backups of volume {{ $labels.volume }} on {{ $labels.node }} are missing, late or failing
          command: cube status

      - alert: CubeStandbyBehind
        expr: max by (cluster, volume, node) (cube_volume_standby_status{status=~"ok|starting"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: the standby of volume {{ $labels.volume }} on {{ $labels.node }} is missing, late or failing
          command: cube status

      - alert: CubeVolumeFailedOver
        expr: max by (cluster) (cube_volume_failovers_unacknowledged) > 0
        labels: {severity: critical}
        annotations:
          summary: a volume failed over to its standby, and writes were abandoned
          command: cube status

      - alert: CubeRepositoryCheckFailed
        expr: max by (cluster) (cube_volume_repository_check_failed) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: the weekly check or trial restore of the volumes' backups failed
          command: cube status

      - alert: CubeClocksDiffer
        expr: abs(max by (cluster, node, instance) (cube_node_clock_offset_seconds)) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "clocks differ: {{ or $labels.node $labels.instance }} is {{ $value | humanizeDuration }} off"
          command: chronyc tracking

      - alert: CubeWritesSlow
        expr: >-
          histogram_quantile(0.9, sum by (cluster, le) (rate(cube_raft_commit_seconds_bucket[10m]))) > 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: writes take {{ $value | humanizeDuration }}; a voter's disk or network is slow
          command: cube raft members

      - alert: CubeLeaderUnstable
        expr: max by (cluster) (increase(cube_raft_leader_changes_total[1h])) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | printf \"%.0f\" }} elections in the last hour; voters lose contact with the leader"
          command: cube raft members

      # Nodes start renewing their certificates 45 days earlier, and keep retrying.
      - alert: CubeNodeCertificateExpires
        expr: >-
          0 < max by (cluster, node, instance) (cube_node_certificate_expiry_timestamp_seconds)
          < time() + 20 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: the certificate of {{ or $labels.node $labels.instance }} expires soon, and was not renewed
          command: cube node show {{ or $labels.node $labels.instance }}

      - alert: CubeCAExpires
        expr: 0 < max by (cluster) (cube_ca_certificate_expiry_timestamp_seconds) < time() + 60 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: the cluster's CA expires in less than 60 days
          command: cube cluster rotate-ca

      # A site's certificate is renewed when a third of its lifetime remains.
      - alert: CubeSiteCertificateExpires
        expr: >-
          0 < max by (cluster, site) (cube_site_certificate_expiry_timestamp_seconds)
          < time() + 10 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: the certificate of {{ $labels.site }} expires soon, and was not renewed
          command: cube service ls
