# Each alert is silent at first and fires later. Run: promtool test rules alerts-test.yml
rule_files:
  - alerts.yml

tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="drover",instance="a"}', values: '1x10 0x30' }
    alert_rule_test:
      - { alertname: DroverDown, eval_time: 9m }
      - alertname: DroverDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: { job: "drover", instance: "a", severity: "critical" }
            exp_annotations: { summary: "The private listener does not answer." }

  - interval: 1m
    input_series:
      - { series: 'weald_relay_ready{instance="a"}', values: '1x10 0x30' }
      - { series: 'weald_relay_write_mode_full{instance="a"}', values: '1x40' }
      - { series: 'weald_relay_ready{instance="read-only"}', values: '0x40' }
      - { series: 'weald_relay_write_mode_full{instance="read-only"}', values: '0x40' }
    alert_rule_test:
      - { alertname: DroverNotReady, eval_time: 9m }
      - alertname: DroverNotReady
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "critical" }
            exp_annotations: { summary: "The relay takes no writes. /readyz with a token says why." }

  - interval: 1m
    input_series:
      - { series: 'weald_relay_commits_failed_total{instance="a"}', values: '0x10 1+1x30' }
      - { series: 'weald_relay_commits_failed_total{instance="once"}', values: '0x10 1x30' }
    alert_rule_test:
      - { alertname: DroverCommitsFail, eval_time: 9m }
      - alertname: DroverCommitsFail
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "critical" }
            exp_annotations: { summary: "The store keeps refusing writes. See the log." }

  - interval: 1m
    input_series:
      - { series: 'drover_commit_seconds_bucket{instance="a",le="0.01"}', values: '0+60x10 600x30' }
      - { series: 'drover_commit_seconds_bucket{instance="a",le="1"}', values: '0+60x40' }
      - { series: 'drover_commit_seconds_bucket{instance="a",le="+Inf"}', values: '0+60x40' }
    alert_rule_test:
      - { alertname: DroverCommitsSlow, eval_time: 9m }
      - alertname: DroverCommitsSlow
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "One commit in 100 takes over 250 ms, and senders wait that long." }

  - interval: 1m
    input_series:
      - { series: 'drover_store_sync_seconds_bucket{instance="a",le="0.01"}', values: '0+60x10 600x30' }
      - { series: 'drover_store_sync_seconds_bucket{instance="a",le="0.5"}', values: '0+60x40' }
      - { series: 'drover_store_sync_seconds_bucket{instance="a",le="+Inf"}', values: '0+60x40' }
    alert_rule_test:
      - { alertname: DroverDiskSlow, eval_time: 9m }
      - alertname: DroverDiskSlow
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "One sync in 100 takes over 100 ms." }

  - interval: 1m
    input_series:
      - { series: 'weald_relay_store_free_bytes{instance="a"}', values: '5e9x10 2e9x30' }
      - { series: 'weald_relay_store_free_bytes{instance="large"}', values: '5e10x10 9e9x30' }
      - { series: 'weald_relay_store_size_bytes{instance="large"}', values: '1e11x40' }
      - { series: 'weald_relay_store_free_bytes{instance="small"}', values: '3e9x40' }
      - { series: 'weald_relay_store_size_bytes{instance="small"}', values: '1e9x40' }
      - { series: 'drover_store_inodes{instance="small"}', values: '2048x40' }
      - { series: 'drover_store_free_inodes{instance="small"}', values: '1000x40' }
      - { series: 'drover_store_inodes{instance="many files"}', values: '1e6x40' }
      - { series: 'drover_store_free_inodes{instance="many files"}', values: '1e6x10 4e4x30' }
      - { series: 'weald_relay_store_free_bytes{instance="queues"}', values: '3.4e9x40' }
      - { series: 'drover_causes_total{instance="queues",cause="disk_share_taken"}', values: '0x10 1+1x30' }
      - { series: 'drover_causes_total{instance="small",cause="target_outbox_full"}', values: '0+9x40' }
    alert_rule_test:
      - { alertname: DroverDiskAlmostFull, eval_time: 9m }
      - alertname: DroverDiskAlmostFull
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "critical" }
            exp_annotations: { summary: "The disk is almost full, or almost out of inodes (df -i). Skald and the hub stop queueing first. The largest workspaces can no longer write below 1 GiB of free space, and none can below 256 MiB." }
          - exp_labels: { instance: "many files", severity: "critical" }
            exp_annotations: { summary: "The disk is almost full, or almost out of inodes (df -i). Skald and the hub stop queueing first. The largest workspaces can no longer write below 1 GiB of free space, and none can below 256 MiB." }
          - exp_labels: { instance: "queues", severity: "critical" }
            exp_annotations: { summary: "The disk is almost full, or almost out of inodes (df -i). Skald and the hub stop queueing first. The largest workspaces can no longer write below 1 GiB of free space, and none can below 256 MiB." }
          - exp_labels: { instance: "large", severity: "critical" }
            exp_annotations: { summary: "The disk is almost full, or almost out of inodes (df -i). Skald and the hub stop queueing first. The largest workspaces can no longer write below 1 GiB of free space, and none can below 256 MiB." }

  - interval: 1m
    input_series:
      - { series: 'weald_relay_store_free_bytes{instance="a"}', values: '1e10-6.2e6x100' }
      - { series: 'weald_relay_store_free_bytes{instance="slowly"}', values: '1e10-1e5x100' }
    alert_rule_test:
      - { alertname: DroverDiskFilling, eval_time: 30m }
      - alertname: DroverDiskFilling
        eval_time: 90m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "At this rate, workspaces can no longer write within a day." }

  - interval: 1m
    input_series:
      - { series: 'drover_objects_disk_free_bytes{instance="small"}', values: '3e9x10 2e9x30' }
      - { series: 'drover_objects_disk_size_bytes{instance="small"}', values: '1e10x40' }
      - { series: 'drover_objects_disk_free_bytes{instance="large"}', values: '6e10x10 4e10x30' }
      - { series: 'drover_objects_disk_size_bytes{instance="large"}', values: '1e12x40' }
    alert_rule_test:
      - { alertname: DroverObjectDiskAlmostFull, eval_time: 9m }
      - alertname: DroverObjectDiskAlmostFull
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "small", severity: "warning" }
            exp_annotations: { summary: "The disk of the media objects is almost full. The largest workspaces can no longer upload below about 1 GiB of free space." }
          - exp_labels: { instance: "large", severity: "warning" }
            exp_annotations: { summary: "The disk of the media objects is almost full. The largest workspaces can no longer upload below about 1 GiB of free space." }

  - interval: 1m
    input_series:
      - { series: 'drover_store_erasure_age_seconds{instance="a"}', values: '171000+60x60' }
      - { series: 'drover_store_erasure_interval_seconds{instance="a"}', values: '86400x60' }
      - { series: 'drover_store_erasure_age_seconds{instance="weekly"}', values: '171000+60x60' }
      - { series: 'drover_store_erasure_interval_seconds{instance="weekly"}', values: '604800x60' }
    alert_rule_test:
      - { alertname: DroverErasureBehind, eval_time: 20m }
      - alertname: DroverErasureBehind
        eval_time: 40m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "Erasure is a day behind, so deleted data stays on the disk. Look for an export that does not end, a full disk or damage." }

  - interval: 1m
    input_series:
      - { series: 'drover_shard_busy_seconds_total{instance="a",shard="0"}', values: '0+57x40' }
      - { series: 'drover_shard_busy_seconds_total{instance="a",shard="1"}', values: '0+40x40' }
    alert_rule_test:
      - { alertname: DroverShardSaturated, eval_time: 9m }
      - alertname: DroverShardSaturated
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", shard: "0", severity: "warning" }
            exp_annotations: { summary: "A shard is busy over 85 % of the time. /connections shows with whom." }

  - interval: 1m
    input_series:
      - { series: 'drover_refusals_total{instance="a",limit="connections"}', values: '0x10 1+1x30' }
      - { series: 'drover_refusals_total{instance="a",limit="send_bytes"}', values: '0+9x40' }
    alert_rule_test:
      - { alertname: DroverRefusesConnections, eval_time: 9m }
      - alertname: DroverRefusesConnections
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", limit: "connections", severity: "warning" }
            exp_annotations: { summary: "Clients are turned away at a limit of the whole relay." }

  - interval: 1m
    input_series:
      - { series: 'process_open_fds{job="drover",instance="a"}', values: '500x10 950x30' }
      - { series: 'process_max_fds{job="drover",instance="a"}', values: '1000x40' }
    alert_rule_test:
      - { alertname: DroverOpenFiles, eval_time: 9m }
      - alertname: DroverOpenFiles
        eval_time: 30m
        exp_alerts:
          - exp_labels: { job: "drover", instance: "a", severity: "warning" }
            exp_annotations: { summary: "Over 90 % of the open files are in use." }

  - interval: 1m
    input_series:
      - { series: 'drover_tls_certificate_days_left{instance="a"}', values: '2x10 1x30' }
    alert_rule_test:
      - { alertname: DroverCertificateExpires, eval_time: 9m }
      - alertname: DroverCertificateExpires
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "critical" }
            exp_annotations: { summary: "The certificate expires within two days." }

  - interval: 1m
    input_series:
      - { series: 'drover_tls_certificate_days_left{instance="a"}', values: '14x10 13x90' }
      - { series: 'drover_tls_certificates_expiring{instance="a"}', values: '0x10 1x90' }
      - { series: 'drover_tls_certificate_days_left{instance="short-lived"}', values: '5x100' }
      - { series: 'drover_tls_certificates_expiring{instance="short-lived"}', values: '0x100' }
    alert_rule_test:
      - { alertname: DroverCertificateExpiresSoon, eval_time: 65m }
      - alertname: DroverCertificateExpiresSoon
        eval_time: 90m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "A certificate expires within two weeks and has not been renewed." }

  - interval: 1m
    input_series:
      - { series: 'drover_tls_workspaces_without_certificate{instance="a"}', values: '1x5 0x5 1x30' }
    alert_rule_test:
      - { alertname: DroverWorkspaceWithoutCertificate, eval_time: 20m }
      - alertname: DroverWorkspaceWithoutCertificate
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "critical" }
            exp_annotations: { summary: "A workspace has no valid certificate. Its document says why." }

  - interval: 1m
    input_series:
      - { series: 'drover_acme_names_failing{instance="a"}', values: '0x10 1x400' }
    alert_rule_test:
      - { alertname: DroverAcmeFails, eval_time: 365m }
      - alertname: DroverAcmeFails
        eval_time: 380m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "A certificate has been due for six hours, and the authority does not issue it." }

  - interval: 1m
    input_series:
      - { series: 'drover_last_backup_timestamp_seconds{job="drover",instance="a"}', values: '0x1700' }
      - { series: 'drover_last_backup_timestamp_seconds{job="drover",instance="b"}', values: '3600x100 0x1600' }
    alert_rule_test:
      - { alertname: DroverBackupOld, eval_time: 1650m }
      - alertname: DroverBackupOld
        eval_time: 1690m
        exp_alerts:
          - exp_labels: { job: "drover", severity: "warning" }
            exp_annotations: { summary: "The last backup is older than 26 hours, or than 3 hours after hourly backups, or there has been none." }

  # Hourly backups end after 30 hours. The alert fires four hours later, and does not pause.
  - interval: 1h
    input_series:
      - { series: 'drover_last_backup_timestamp_seconds{job="drover",instance="a"}', values: '0+3600x30 108000x27' }
    alert_rule_test:
      - { alertname: DroverBackupOld, eval_time: 33h50m }
      - alertname: DroverBackupOld
        eval_time: 34h10m
        exp_alerts: &backup_old
          - exp_labels: { job: "drover", severity: "warning" }
            exp_annotations: { summary: "The last backup is older than 26 hours, or than 3 hours after hourly backups, or there has been none." }
      - { alertname: DroverBackupOld, eval_time: 56h30m, exp_alerts: *backup_old }

  # Hourly backups during office hours raise no alert at night.
  - interval: 1h
    input_series:
      - { series: 'drover_last_backup_timestamp_seconds{job="drover",instance="a"}', values: '0x7 28800+3600x10 64800x12 115200+3600x10 151200x12' }
    alert_rule_test:
      - { alertname: DroverBackupOld, eval_time: 47h }
      - { alertname: DroverBackupOld, eval_time: 55h }

  # Daily backups, and one by hand, raise no alert.
  - interval: 1h
    input_series:
      - { series: 'drover_last_backup_timestamp_seconds{job="drover",instance="a"}', values: '0 3600x23 90000 93600x22 176400x23' }
    alert_rule_test:
      - { alertname: DroverBackupOld, eval_time: 48h }
      - { alertname: DroverBackupOld, eval_time: 72h }

  # Node a's old backup lacks a workspace. So does one hourly backup of node b, and later every one.
  - interval: 1m
    input_series:
      - { series: 'drover_last_backup_timestamp_seconds{job="drover",instance="a"}', values: '1x400' }
      - { series: 'drover_last_backup_left_out_workspaces{job="drover",instance="a"}', values: '1x400' }
      - { series: 'drover_last_backup_timestamp_seconds{job="drover",instance="b"}', values: '2+60x400' }
      - { series: 'drover_last_backup_left_out_workspaces{job="drover",instance="b"}', values: '1x60 0x138 1x200' }
    alert_rule_test:
      - { alertname: DroverBackupLacksWorkspace, eval_time: 59m }
      - { alertname: DroverBackupLacksWorkspace, eval_time: 310m }
      - alertname: DroverBackupLacksWorkspace
        eval_time: 330m
        exp_alerts:
          - exp_labels: { job: "drover", severity: "warning" }
            exp_annotations: { summary: "The last backup lacks a workspace. Repeat its import if `drover workspace list` shows it as importing, and export again." }

  - interval: 1m
    input_series:
      - { series: 'weald_relay_collector_last_success_timestamp_seconds{job="drover"}', values: '0x400' }
      - { series: 'weald_relay_start_time_seconds{job="drover"}', values: '0x400' }
      - { series: 'weald_relay_write_mode_full{job="drover"}', values: '1x400' }
    alert_rule_test:
      - { alertname: DroverCollectorStalled, eval_time: 5h }
      - alertname: DroverCollectorStalled
        eval_time: 390m
        exp_alerts:
          - exp_labels: { job: "drover", severity: "warning" }
            exp_annotations: { summary: "No garbage collection has succeeded for six hours." }

  - interval: 1m
    input_series:
      - { series: 'drover_wake_delay_seconds{instance="a"}', values: '0x10 60x30' }
      - { series: 'drover_wake_delay_seconds{instance="b"}', values: '1x40' }
      - { series: 'drover_refusals_total{instance="a",limit="wakes"}', values: '0x10 1x30' }
      - { series: 'weald_relay_wakes_total{instance="a",result="sent"}', values: '0+1000x10 10000x30' }
      - { series: 'weald_relay_wakes_total{instance="a",result="failed"}', values: '0x10 0+1000x30' }
      - { series: 'weald_relay_wakes_total{instance="b",result="sent"}', values: '0+1000x40' }
      - { series: 'weald_relay_wakes_total{instance="b",result="failed"}', values: '0+10x40' }
    alert_rule_test:
      - { alertname: DroverWakesLate, eval_time: 9m }
      - { alertname: DroverWakesDropped, eval_time: 9m }
      - { alertname: DroverWakesFail, eval_time: 9m }
      - alertname: DroverWakesLate
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "The push gateway does not keep up, and Weald's devices are woken late. See the log." }
      - alertname: DroverWakesDropped
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", limit: "wakes", severity: "warning" }
            exp_annotations: { summary: "Wakes found no room in the queue or at the push gateway. The workspaces' refusals show whose." }
      - alertname: DroverWakesFail
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "The push gateway refuses wakes or does not answer, so devices are not woken. See the log." }

  - interval: 1m
    input_series:
      - { series: 'drover_skald_pushes_waiting{instance="a",service="apns"}', values: '1x18 0x40' }
      - { series: 'drover_skald_pushes_waiting{instance="a",service="fcm"}', values: '0x10 3x50' }
    alert_rule_test:
      - { alertname: DroverPushesWait, eval_time: 35m }
      - alertname: DroverPushesWait
        eval_time: 45m
        exp_alerts:
          - exp_labels: { instance: "a", service: "fcm", severity: "warning" }
            exp_annotations: { summary: "A push service keeps failing, and Skald's phones are woken late. See the log." }

  - interval: 1m
    input_series:
      - { series: 'drover_skald_pushes_given_up_total{instance="a",service="fcm"}', values: '0x10 1x30' }
      - { series: 'drover_skald_pushes_dropped_total{instance="b"}', values: '0x10 1x30' }
    alert_rule_test:
      - { alertname: DroverPushesLost, eval_time: 9m }
      - alertname: DroverPushesLost
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", service: "fcm", severity: "warning" }
            exp_annotations: { summary: "Notifications were given up or dropped, so some phones were not woken." }
          - exp_labels: { instance: "b", severity: "warning" }
            exp_annotations: { summary: "Notifications were given up or dropped, so some phones were not woken." }

  - interval: 1m
    input_series:
      - { series: 'drover_invariant_violations_total{instance="a"}', values: '0x10 1x30' }
    alert_rule_test:
      - { alertname: DroverBug, eval_time: 9m }
      - alertname: DroverBug
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "The relay has found a bug in itself. Please report it with the log." }

  - interval: 1m
    input_series:
      - { series: 'drover_log_lines_lost_total{instance="a"}', values: '0x10 1x30' }
    alert_rule_test:
      - { alertname: DroverLosesLogLines, eval_time: 9m }
      - alertname: DroverLosesLogLines
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "Log lines were dropped, perhaps audit lines too." }

  - interval: 1m
    input_series:
      - { series: 'drover_cluster_slots{job="drover",instance="a"}', values: '512x40' }
      - { series: 'drover_cluster_slots{job="drover",instance="b"}', values: '512x10 500x30' }
    alert_rule_test:
      - { alertname: DroverSlotsUnserved, eval_time: 9m }
      - alertname: DroverSlotsUnserved
        eval_time: 30m
        exp_alerts:
          - exp_labels: { job: "drover", severity: "critical" }
            exp_annotations: { summary: "Some workspaces have no node, or a node is not scraped." }

  - interval: 1m
    input_series:
      - { series: 'drover_cluster_links{instance="a"}', values: '2x10 1x30' }
      - { series: 'drover_cluster_members{instance="a"}', values: '3x40' }
    alert_rule_test:
      - { alertname: DroverLinkMissing, eval_time: 9m }
      - alertname: DroverLinkMissing
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "A node cannot reach another. Check the UDP port and the advertised addresses." }

  - interval: 1m
    input_series:
      - { series: 'drover_cluster_rejoins_total{instance="a"}', values: '0x10 1x30' }
    alert_rule_test:
      - { alertname: DroverNodeRejoined, eval_time: 9m }
      - alertname: DroverNodeRejoined
        eval_time: 30m
        exp_alerts:
          - exp_labels: { instance: "a", severity: "warning" }
            exp_annotations: { summary: "A running node was fenced: it or the database paused for longer than the lease." }

  - interval: 1m
    input_series:
      - { series: 'drover_database_nodes{instance="a",commit_log="synced"}', values: '3x10 2x10 1x80' }
      - { series: 'drover_database_nodes{instance="a",commit_log="periodic"}', values: '0x10 1x90' }
      - { series: 'drover_database_nodes{instance="a",commit_log="unchecked"}', values: '0x20 1x80' }
    alert_rule_test:
      - { alertname: DroverCommitLogPeriodic, eval_time: 9m }
      - alertname: DroverCommitLogPeriodic
        eval_time: 15m
        exp_alerts:
          - exp_labels: { instance: "a", commit_log: "periodic", severity: "warning" }
            exp_annotations: { summary: "A crash of the database can lose acknowledged messages. Set commitlog_sync to batch on every node." }
      - { alertname: DroverCommitLogUnchecked, eval_time: 60m }
      - alertname: DroverCommitLogUnchecked
        eval_time: 90m
        exp_alerts:
          - exp_labels: { instance: "a", commit_log: "unchecked", severity: "warning" }
            exp_annotations: { summary: "The relay cannot check a database node's commit log. The node is down, or the relay's role lacks the grant." }

  # The workspace "moves" goes to another node at minute 21, and one scrape is lost.
  - interval: 1m
    input_series:
      - { series: 'drover_workspace_used{job="drover-workspaces",instance="a",workspace="moves",limit="media_bytes"}', values: '89x10 95x9 stale' }
      - { series: 'drover_workspace_limit{job="drover-workspaces",instance="a",workspace="moves",limit="media_bytes"}', values: '100x20 stale' }
      - { series: 'drover_workspace_used{job="drover-workspaces",instance="b",workspace="moves",limit="media_bytes"}', values: '_x22 95x20' }
      - { series: 'drover_workspace_limit{job="drover-workspaces",instance="b",workspace="moves",limit="media_bytes"}', values: '_x22 100x20' }
      - { series: 'drover_workspace_used{job="drover-workspaces",instance="a",workspace="seats",limit="devices"}', values: '3x40' }
      - { series: 'drover_workspace_limit{job="drover-workspaces",instance="a",workspace="seats",limit="devices"}', values: '3x40' }
      - { series: 'drover_workspace_used{job="drover-workspaces",instance="a",workspace="no-files",limit="media_bytes"}', values: '0x40' }
      - { series: 'drover_workspace_limit{job="drover-workspaces",instance="a",workspace="no-files",limit="media_bytes"}', values: '0x40' }
      - { series: 'drover_workspace_used{job="drover-workspaces",instance="a",workspace="unlimited",limit="log_bytes"}', values: '999x40' }
    alert_rule_test:
      - { alertname: DroverWorkspaceNearlyFull, eval_time: 10m }
      - alertname: DroverWorkspaceNearlyFull
        eval_time: 23m
        exp_alerts:
          - exp_labels: { job: "drover-workspaces", workspace: "moves", limit: "media_bytes", severity: "warning" }
            exp_annotations: { summary: "A workspace has used 90 % of a limit on its storage. Raise the limit, or have the tenant make room." }

  - interval: 1m
    input_series:
      - { series: 'drover_workspace_recent_refusals{job="drover-workspaces",instance="a",workspace="refused",limit="workspace_connections"}', values: '_x10 5x30' }
      - { series: 'drover_workspace_recent_refusals{job="drover-workspaces",instance="a",workspace="seats",limit="workspace_devices"}', values: '5x40' }
      - { series: 'drover_workspace_recent_refusals{job="drover-workspaces",instance="a",workspace="burst",limit="send_frames"}', values: '900x6 stale' }
    alert_rule_test:
      - { alertname: DroverWorkspaceRefused, eval_time: 10m }
      - alertname: DroverWorkspaceRefused
        eval_time: 30m
        exp_alerts:
          - exp_labels: { job: "drover-workspaces", workspace: "refused", limit: "workspace_connections", severity: "warning" }
            exp_annotations: { summary: "A limit keeps refusing a workspace's clients. `drover workspace show` has its limits and usage." }

  - interval: 1m
    input_series:
      - { series: 'up{job="drover-workspaces",instance="a"}', values: '1x10 0x30' }
    alert_rule_test:
      - { alertname: DroverWorkspacesNotScraped, eval_time: 9m }
      - { alertname: DroverDown, eval_time: 30m }
      - alertname: DroverWorkspacesNotScraped
        eval_time: 30m
        exp_alerts:
          - exp_labels: { job: "drover-workspaces", instance: "a", severity: "warning" }
            exp_annotations: { summary: "/metrics/workspaces does not answer, so tenants raise no alerts. Check the file read-token." }
