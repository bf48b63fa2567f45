# Alerts on the metrics of `holdfast serve`. Add this file to rule_files in the Prometheus configuration.
groups:
  - name: holdfast
    rules:
      - alert: HoldfastUnhealthy
        expr: holdfast_health_reason == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Holdfast is not healthy: {{ $labels.reason }} {{ $labels.subject }}"
          action: "holdfast status"
      - alert: BackupFailed
        expr: time() - backup_last_success_timestamp_seconds > 24 * 3600
        for: 1h # allows for the duration of a daily backup
        labels: { severity: warning }
        annotations:
          summary: "No backup of {{ $labels.source }} for {{ $value | humanizeDuration }}"
          action: "holdfast backup {{ $labels.source }}"
      - alert: BackupStale
        expr: time() - backup_last_success_timestamp_seconds > 25 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The newest backup of {{ $labels.source }} is {{ $value | humanizeDuration }} old"
          action: "holdfast backup {{ $labels.source }}"
      - alert: BackupStale
        expr: time() - backup_last_success_timestamp_seconds > 48 * 3600
        labels: { severity: critical }
        annotations:
          summary: "The newest backup of {{ $labels.source }} is {{ $value | humanizeDuration }} old"
          action: "holdfast backup {{ $labels.source }}"
      - alert: BackupMissing
        expr: holdfast_recovery_points == 0
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.source }} was never backed up"
          action: "holdfast backup {{ $labels.source }} --verify full"
      - alert: BackupUnverified
        expr: time() - holdfast_last_verified_timestamp_seconds > 7 * 24 * 3600
        labels: { severity: warning }
        annotations:
          summary: "No backup of {{ $labels.source }} from the last {{ $value | humanizeDuration }} was verified"
          action: "holdfast verify {{ $labels.source }} latest"
      - alert: BackupSizeAnomaly
        expr: abs(backup_size_bytes - backup_size_bytes offset 1d) / (backup_size_bytes offset 1d) > 0.5
        labels: { severity: warning }
        annotations:
          summary: "The size of {{ $labels.source }} has changed by {{ $value | humanizePercentage }} in a day"
          action: "holdfast point list --stats {{ $labels.source }}"
      - alert: SourceFailing
        expr: holdfast_source_health == 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The last backup or verification of {{ $labels.source }} failed, or its repository accepts no backups"
          action: "holdfast status"
      - alert: RpoMissed
        expr: holdfast_potential_data_loss_seconds > holdfast_rpo_seconds
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizeDuration }} of {{ $labels.source }} would be lost now, more than its RPO allows"
          action: "holdfast status"
      - alert: RtoMissed
        expr: holdfast_restore_seconds > holdfast_rto_seconds
        labels: { severity: warning }
        annotations:
          summary: "A restore of {{ $labels.source }} takes {{ $value | humanizeDuration }}, longer than its RTO allows"
          action: "holdfast status"
      - alert: WalGap
        expr: holdfast_wal_gaps > 0
        labels: { severity: critical }
        annotations:
          summary: "The archived WAL of {{ $labels.source }} has {{ $value }} gaps: point-in-time recovery into a gap is not possible"
          action: "holdfast status --window"
      - alert: ScheduleMissed
        expr: holdfast_schedule_missed == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The schedule {{ $labels.schedule }} was due more than an hour ago and has not run"
          action: "holdfast apply --dry-run"
      - alert: RepositoryTooLarge
        expr: holdfast_repository_bytes > holdfast_repository_limit_bytes
        labels: { severity: warning }
        annotations:
          summary: "The repository {{ $labels.repository }} holds {{ $value | humanize1024 }}B, more than its limit"
          action: "holdfast prune --dry-run"
      - alert: RecordsNotTrusted
        expr: holdfast_repository_problems > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} records cannot be trusted, or repositories are unreachable"
          action: "holdfast status"
      - alert: FailoverNotReady
        expr: holdfast_failover_group_ready == 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The failover group {{ $labels.group }} is not ready for a failover"
          action: "holdfast standby check {{ $labels.group }}"
      - alert: ReplicationLag
        expr: holdfast_replication_lag_bytes > holdfast_replication_lag_limit_bytes
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The standby of {{ $labels.group }} lacks {{ $value | humanize1024 }}B, more than a failover accepts"
          action: "holdfast standby check {{ $labels.group }}"
      - alert: ReplicationLagTime
        expr: holdfast_replication_lag_bytes > 0 and holdfast_replication_lag_seconds > holdfast_replication_lag_limit_seconds
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The standby of {{ $labels.group }} is further behind than a failover accepts"
          action: "holdfast standby check {{ $labels.group }}"
      - alert: CertificateExpiresSoon
        expr: holdfast_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The certificate {{ $labels.file }} expires in {{ $value | humanizeDuration }}"
          action: "openssl x509 -enddate -noout -in {{ $labels.file }}"
      - alert: RunAwaitingOperator
        expr: holdfast_runs_waiting > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} runs are waiting for an operator"
          action: "holdfast status"
      - alert: TemporalUnreachable
        expr: holdfast_temporal_up == 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "Temporal is unreachable, so no backups can start"
          action: "holdfast doctor"
      - alert: HoldfastUnknown
        expr: absent(holdfast_recovery_points)
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "Backup metrics are missing: holdfast serve is down or is not scraped"
          action: "holdfast serve"
