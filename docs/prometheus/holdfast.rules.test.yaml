# For each alert a case that fires and one that does not: promtool test rules holdfast.rules.test.yaml
rule_files: [holdfast.rules.yaml]
evaluation_interval: 5m
tests:
  - name: a source that is backed up every hour, of the same size, and verified
    interval: 1h
    input_series:
      - { series: 'backup_last_success_timestamp_seconds{source="orders"}', values: "0+3600x240" }
      - { series: 'holdfast_last_verified_timestamp_seconds{source="orders"}', values: "0+3600x240" }
      - { series: 'holdfast_recovery_points{source="orders"}', values: "1+1x240" }
      - { series: 'backup_size_bytes{source="orders"}', values: "1000+1x240" }
      - { series: 'holdfast_source_health{source="orders"}', values: "5x240" }
      - { series: 'holdfast_failover_group_ready{group="shop"}', values: "1x240" }
      - { series: "holdfast_runs_waiting", values: "0x240" }
      - { series: 'holdfast_wal_gaps{source="orders"}', values: "0x240" }
      - { series: 'holdfast_potential_data_loss_seconds{source="orders"}', values: "300x240" }
      - { series: 'holdfast_rpo_seconds{source="orders"}', values: "900x240" }
      - { series: 'holdfast_restore_seconds{source="orders"}', values: "600x240" }
      - { series: 'holdfast_rto_seconds{source="orders"}', values: "3600x240" }
      - { series: 'holdfast_schedule_missed{schedule="orders/full"}', values: "0x240" }
      - { series: 'holdfast_repository_bytes{repository="hot"}', values: "1000+1x240" }
      - { series: 'holdfast_repository_limit_bytes{repository="hot"}', values: "2000x240" }
      - { series: 'holdfast_replication_lag_bytes{group="shop"}', values: "100x240" }
      - { series: 'holdfast_replication_lag_limit_bytes{group="shop"}', values: "1000x240" }
      - { series: 'holdfast_replication_lag_seconds{group="shop"}', values: "2x240" }
      - { series: 'holdfast_replication_lag_limit_seconds{group="shop"}', values: "300x240" }
      - { series: 'holdfast_certificate_expiry_timestamp_seconds{file="/etc/ssl/s3.pem"}', values: "8640000x240" }
      - { series: "holdfast_repository_problems", values: "0x240" }
      - { series: "holdfast_temporal_up", values: "1x240" }
    alert_rule_test:
      - { eval_time: 9d, alertname: HoldfastUnhealthy }
      - { eval_time: 9d, alertname: BackupFailed }
      - { eval_time: 9d, alertname: BackupStale }
      - { eval_time: 9d, alertname: BackupMissing }
      - { eval_time: 9d, alertname: BackupUnverified }
      - { eval_time: 9d, alertname: BackupSizeAnomaly }
      - { eval_time: 9d, alertname: SourceFailing }
      - { eval_time: 9d, alertname: FailoverNotReady }
      - { eval_time: 9d, alertname: RunAwaitingOperator }
      - { eval_time: 9d, alertname: HoldfastUnknown }
      - { eval_time: 9d, alertname: WalGap }
      - { eval_time: 9d, alertname: RpoMissed }
      - { eval_time: 9d, alertname: RtoMissed }
      - { eval_time: 9d, alertname: ScheduleMissed }
      - { eval_time: 9d, alertname: RepositoryTooLarge }
      - { eval_time: 9d, alertname: ReplicationLag }
      - { eval_time: 9d, alertname: ReplicationLagTime }
      - { eval_time: 9d, alertname: CertificateExpiresSoon }
      - { eval_time: 9d, alertname: RecordsNotTrusted }
      - { eval_time: 9d, alertname: TemporalUnreachable }
  - name: a source that is no longer backed up
    interval: 5m
    input_series:
      - { series: 'backup_last_success_timestamp_seconds{source="orders"}', values: "0x2400" }
      - { series: 'holdfast_last_verified_timestamp_seconds{source="orders"}', values: "0x2400" }
    alert_rule_test:
      - { eval_time: 24h, alertname: BackupFailed }
      - eval_time: 30h
        alertname: BackupFailed
        exp_alerts:
          - exp_labels: { severity: warning, source: orders }
            exp_annotations: { summary: "No backup of orders for 1d 6h 0m 0s", action: holdfast backup orders }
      - { eval_time: 25h, alertname: BackupStale }
      - eval_time: 26h
        alertname: BackupStale
        exp_alerts:
          - exp_labels: { severity: warning, source: orders }
            exp_annotations: { summary: "The newest backup of orders is 1d 2h 0m 0s old", action: holdfast backup orders }
      - eval_time: 49h
        alertname: BackupStale
        exp_alerts:
          - exp_labels: { severity: warning, source: orders }
            exp_annotations: { summary: "The newest backup of orders is 2d 1h 0m 0s old", action: holdfast backup orders }
          - exp_labels: { severity: critical, source: orders }
            exp_annotations: { summary: "The newest backup of orders is 2d 1h 0m 0s old", action: holdfast backup orders }
      - eval_time: 8d
        alertname: BackupUnverified
        exp_alerts:
          - exp_labels: { severity: warning, source: orders }
            exp_annotations:
              { summary: "No backup of orders from the last 8d 0h 0m 0s was verified", action: holdfast verify orders latest }
      - eval_time: 1h
        alertname: HoldfastUnknown
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "Backup metrics are missing: holdfast serve is down or is not scraped"
              action: holdfast serve
  - name: everything else that goes wrong
    interval: 5m
    input_series:
      - { series: 'holdfast_recovery_points{source="new"}', values: "0x576" }
      - { series: 'backup_size_bytes{source="orders"}', values: "1000x287 400x288" }
      - { series: 'holdfast_source_health{source="orders"}', values: "0x576" }
      - { series: 'holdfast_failover_group_ready{group="shop"}', values: "0x576" }
      - { series: "holdfast_runs_waiting", values: "2x576" }
      - { series: 'holdfast_wal_gaps{source="orders"}', values: "2x576" }
      - { series: 'holdfast_potential_data_loss_seconds{source="orders"}', values: "2400x576" }
      - { series: 'holdfast_rpo_seconds{source="orders"}', values: "900x576" }
      - { series: 'holdfast_restore_seconds{source="orders"}', values: "7200x576" }
      - { series: 'holdfast_rto_seconds{source="orders"}', values: "3600x576" }
      - { series: 'holdfast_schedule_missed{schedule="orders/full"}', values: "1x576" }
      - { series: 'holdfast_repository_bytes{repository="hot"}', values: "3221225472x576" }
      - { series: 'holdfast_repository_limit_bytes{repository="hot"}', values: "1073741824x576" }
      - { series: 'holdfast_replication_lag_bytes{group="shop"}', values: "33554432x576" }
      - { series: 'holdfast_replication_lag_limit_bytes{group="shop"}', values: "16777216x576" }
      - { series: 'holdfast_replication_lag_seconds{group="shop"}', values: "400x576" }
      - { series: 'holdfast_replication_lag_limit_seconds{group="shop"}', values: "300x576" }
      - { series: 'holdfast_certificate_expiry_timestamp_seconds{file="/etc/ssl/s3.pem"}', values: "871200x576" }
      - { series: "holdfast_repository_problems", values: "3x576" }
      - { series: "holdfast_temporal_up", values: "0x576" }
    alert_rule_test:
      - eval_time: 2h
        alertname: WalGap
        exp_alerts:
          - exp_labels: { severity: critical, source: orders }
            exp_annotations:
              summary: "The archived WAL of orders has 2 gaps: point-in-time recovery into a gap is not possible"
              action: holdfast status --window
      - eval_time: 2h
        alertname: RpoMissed
        exp_alerts:
          - exp_labels: { severity: critical, source: orders }
            exp_annotations:
              summary: "40m 0s of orders would be lost now, more than its RPO allows"
              action: holdfast status
      - eval_time: 2h
        alertname: RtoMissed
        exp_alerts:
          - exp_labels: { severity: warning, source: orders }
            exp_annotations:
              summary: "A restore of orders takes 2h 0m 0s, longer than its RTO allows"
              action: holdfast status
      - eval_time: 2h
        alertname: ScheduleMissed
        exp_alerts:
          - exp_labels: { severity: warning, schedule: orders/full }
            exp_annotations:
              summary: The schedule orders/full was due more than an hour ago and has not run
              action: holdfast apply --dry-run
      - eval_time: 2h
        alertname: RepositoryTooLarge
        exp_alerts:
          - exp_labels: { severity: warning, repository: hot }
            exp_annotations:
              summary: "The repository hot holds 3GiB, more than its limit"
              action: holdfast prune --dry-run
      - eval_time: 2h
        alertname: ReplicationLag
        exp_alerts:
          - exp_labels: { severity: critical, group: shop }
            exp_annotations:
              summary: "The standby of shop lacks 32MiB, more than a failover accepts"
              action: holdfast standby check shop
      - eval_time: 2h
        alertname: ReplicationLagTime
        exp_alerts:
          - exp_labels: { severity: critical, group: shop }
            exp_annotations:
              summary: "The standby of shop is further behind than a failover accepts"
              action: holdfast standby check shop
      - eval_time: 2h
        alertname: CertificateExpiresSoon
        exp_alerts:
          - exp_labels: { severity: warning, file: /etc/ssl/s3.pem }
            exp_annotations:
              summary: "The certificate /etc/ssl/s3.pem expires in 10d 0h 0m 0s"
              action: openssl x509 -enddate -noout -in /etc/ssl/s3.pem
      - eval_time: 2h
        alertname: RecordsNotTrusted
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "3 records cannot be trusted, or repositories are unreachable", action: holdfast status }
      - eval_time: 2h
        alertname: TemporalUnreachable
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "Temporal is unreachable, so no backups can start", action: holdfast doctor }
      - eval_time: 2h
        alertname: BackupMissing
        exp_alerts:
          - exp_labels: { severity: critical, source: new }
            exp_annotations: { summary: new was never backed up, action: holdfast backup new --verify full }
      - eval_time: 30h
        alertname: BackupSizeAnomaly
        exp_alerts:
          - exp_labels: { severity: warning, source: orders }
            exp_annotations: { summary: "The size of orders has changed by 60% in a day", action: holdfast point list --stats orders }
      - eval_time: 2h
        alertname: SourceFailing
        exp_alerts:
          - exp_labels: { severity: critical, source: orders }
            exp_annotations: { summary: "The last backup or verification of orders failed, or its repository accepts no backups", action: holdfast status }
      - eval_time: 2h
        alertname: FailoverNotReady
        exp_alerts:
          - exp_labels: { severity: warning, group: shop }
            exp_annotations: { summary: "The failover group shop is not ready for a failover", action: holdfast standby check shop }
      - eval_time: 2h
        alertname: RunAwaitingOperator
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: 2 runs are waiting for an operator, action: holdfast status }
  - name: a reason of the health verdict
    interval: 5m
    input_series:
      - { series: 'holdfast_health_reason{reason="schedulePaused",subject="orders/full"}', values: "1x12" }
    alert_rule_test:
      - eval_time: 30m
        alertname: HoldfastUnhealthy
        exp_alerts:
          - exp_labels: { severity: warning, reason: schedulePaused, subject: orders/full }
            exp_annotations: { summary: "Holdfast is not healthy: schedulePaused orders/full", action: holdfast status }
