# Alerts for Drover (docs/reference/monitoring.md). After a change: promtool test rules alerts-test.yml
groups:
  - name: drover
    rules:
      - alert: DroverDown
        expr: up{job=~"drover.*", job!~".*-workspaces"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The private listener does not answer."

      - alert: DroverNotReady
        expr: weald_relay_ready == 0 and weald_relay_write_mode_full == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The relay takes no writes. /readyz with a token says why."

      - alert: DroverCommitsFail
        expr: rate(weald_relay_commits_failed_total[5m]) > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The store keeps refusing writes. See the log."

      - alert: DroverCommitsSlow
        expr: histogram_quantile(0.99, rate(drover_commit_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One commit in 100 takes over 250 ms, and senders wait that long."

      - alert: DroverDiskSlow
        expr: histogram_quantile(0.99, rate(drover_store_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "One sync in 100 takes over 100 ms."

      # Refusals begin at 1 GiB. The time to act is what it takes to write 1 GiB more, or a tenth of a large store.
      # Skald's queues and the hub's outboxes can reach their share of the disk while over 3 GiB are still free.
      - alert: DroverDiskAlmostFull
        expr: >
          weald_relay_store_free_bytes < 2 * 1024 ^ 3
          or weald_relay_store_free_bytes < 1024 ^ 3 + weald_relay_store_size_bytes / 10
          or drover_store_free_inodes < drover_store_inodes / 20
          or sum without (cause) (increase(drover_causes_total{cause="disk_share_taken"}[15m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The disk is almost full, or almost out of inodes (df -i). Skald and the hub stop queueing first. The largest workspaces can no longer write below 1 GiB of free space, and none can below 256 MiB."

      - alert: DroverDiskFilling
        expr: predict_linear(weald_relay_store_free_bytes[6h], 24 * 3600) < 1024 ^ 3
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "At this rate, workspaces can no longer write within a day."

      - alert: DroverObjectDiskAlmostFull
        expr: >
          drover_objects_disk_free_bytes < 2 * 1024 ^ 3
          or drover_objects_disk_free_bytes < drover_objects_disk_size_bytes / 20
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of the media objects is almost full. The largest workspaces can no longer upload below about 1 GiB of free space."

      - alert: DroverErasureBehind
        expr: drover_store_erasure_age_seconds > drover_store_erasure_interval_seconds + 24 * 3600
        labels: { severity: warning }
        annotations:
          summary: "Erasure is a day behind, so deleted data stays on the disk. Look for an export that does not end, a full disk or damage."

      - alert: DroverShardSaturated
        expr: rate(drover_shard_busy_seconds_total[5m]) > 0.85
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A shard is busy over 85 % of the time. /connections shows with whom."

      - alert: DroverRefusesConnections
        expr: rate(drover_refusals_total{limit=~"connections|open_files"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Clients are turned away at a limit of the whole relay."

      - alert: DroverOpenFiles
        expr: process_open_fds{job=~"drover.*"} / process_max_fds > 0.9
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Over 90 % of the open files are in use."

      # A certificate that lasts only days is not expiring until its last fifth.
      - alert: DroverCertificateExpiresSoon
        expr: drover_tls_certificate_days_left < 14 unless drover_tls_certificates_expiring == 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "A certificate expires within two weeks and has not been renewed."

      - alert: DroverWorkspaceWithoutCertificate
        expr: drover_tls_workspaces_without_certificate > 0
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "A workspace has no valid certificate. Its document says why."

      - alert: DroverAcmeFails
        expr: drover_acme_names_failing > 0
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: "A certificate has been due for six hours, and the authority does not issue it."

      - alert: DroverCertificateExpires
        expr: drover_tls_certificate_days_left < 2
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The certificate expires within two days."

      # A cluster's pod forgets its last backup when it is replaced, so earlier values count too.
      # The timer and the chart back up every hour, and then 3 hours are too long. A recent day with backups in at least
      # 22 of its hours shows such a schedule. Any other, such as one that pauses at night, gets 26 hours.
      - alert: DroverBackupOld
        expr: >-
          time() - max by (job) (max_over_time(drover_last_backup_timestamp_seconds[26h])) > 26 * 3600
          or time() - max by (job) (max_over_time(drover_last_backup_timestamp_seconds[26h])) > 3 * 3600
          and max_over_time(changes(max by (job) (drover_last_backup_timestamp_seconds)[1d:1h])[26h:1h]) >= 22
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The last backup is older than 26 hours, or than 3 hours after hourly backups, or there has been none."

      # A tenant's restore can cost one hourly backup that tenant, and the next backup holds it again.
      # In a cluster, only the node with the newest backup counts.
      - alert: DroverBackupLacksWorkspace
        expr: >-
          max by (job) (drover_last_backup_left_out_workspaces and on (job, instance)
          topk by (job) (1, drover_last_backup_timestamp_seconds)) > 0
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: "The last backup lacks a workspace. Repeat its import if `drover workspace list` shows it as importing, and export again."

      - alert: DroverCollectorStalled
        expr: >-
          time() - max by (job) (weald_relay_collector_last_success_timestamp_seconds) > 6 * 3600
          and time() - min by (job) (weald_relay_start_time_seconds) > 6 * 3600
          and min by (job) (weald_relay_write_mode_full) == 1
        labels: { severity: warning }
        annotations:
          summary: "No garbage collection has succeeded for six hours."

      - alert: DroverWakesLate
        expr: drover_wake_delay_seconds > 10
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The push gateway does not keep up, and Weald's devices are woken late. See the log."

      - alert: DroverWakesDropped
        expr: increase(drover_refusals_total{limit="wakes"}[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Wakes found no room in the queue or at the push gateway. The workspaces' refusals show whose."

      - alert: DroverWakesFail
        expr: >-
          rate(weald_relay_wakes_total{result="failed"}[5m])
          > ignoring (result) 0.05 * rate(weald_relay_wakes_total{result="sent"}[5m])
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The push gateway refuses wakes or does not answer, so devices are not woken. See the log."

      # One server error of APNs makes a notification wait for up to 18 minutes.
      - alert: DroverPushesWait
        expr: drover_skald_pushes_waiting > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "A push service keeps failing, and Skald's phones are woken late. See the log."

      - alert: DroverPushesLost
        expr: >-
          increase(drover_skald_pushes_given_up_total[1h]) > 0
          or increase(drover_skald_pushes_dropped_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Notifications were given up or dropped, so some phones were not woken."

      - alert: DroverBug
        expr: >-
          increase(drover_invariant_violations_total[1h]) > 0
          or increase(weald_relay_oversized_outbound_frames_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The relay has found a bug in itself. Please report it with the log."

      - alert: DroverLosesLogLines
        expr: increase(drover_log_lines_lost_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "Log lines were dropped, perhaps audit lines too."

  # These rules look back three minutes and drop the node's label, so that neither a failed scrape nor a workspace's
  # move to another node restarts an alert.
  - name: drover-workspaces
    rules:
      - alert: DroverWorkspaceNearlyFull
        expr: >-
          max by (job, workspace, limit) (
          last_over_time(drover_workspace_used{limit=~"log_bytes|media_bytes|control_bytes"}[3m])
          / last_over_time(drover_workspace_limit[3m])) >= 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A workspace has used 90 % of a limit on its storage. Raise the limit, or have the tenant make room."

      # One burst of refusals is recent for at most six minutes, which is too short for this alert.
      # A tenant whose seats are all taken has what it pays for.
      - alert: DroverWorkspaceRefused
        expr: >-
          max by (job, workspace, limit) (
          last_over_time(drover_workspace_recent_refusals{limit!="workspace_devices"}[3m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A limit keeps refusing a workspace's clients. `drover workspace show` has its limits and usage."

      - alert: DroverWorkspacesNotScraped
        expr: up{job=~"drover.*-workspaces"} == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "/metrics/workspaces does not answer, so tenants raise no alerts. Check the file read-token."

  - name: drover-cluster
    rules:
      - alert: DroverSlotsUnserved
        expr: sum by (job) (drover_cluster_slots) < 1024
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Some workspaces have no node, or a node is not scraped."

      - alert: DroverLinkMissing
        expr: drover_cluster_links < drover_cluster_members - 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A node cannot reach another. Check the UDP port and the advertised addresses."

      - alert: DroverNodeRejoined
        expr: increase(drover_cluster_rejoins_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A running node was fenced: it or the database paused for longer than the lease."

      - alert: DroverCommitLogPeriodic
        expr: drover_database_nodes{commit_log="periodic"} > 0
        labels: { severity: warning }
        annotations:
          summary: "A crash of the database can lose acknowledged messages. Set commitlog_sync to batch on every node."

      # A database node is also unchecked while it restarts.
      - alert: DroverCommitLogUnchecked
        expr: drover_database_nodes{commit_log="unchecked"} > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The relay cannot check a database node's commit log. The node is down, or the relay's role lacks the grant."
