# `critical`: clients are blocked, or data is at risk now. `warning`: the state becomes critical
# over time, or after one more fault.
#
# Alerts about a shard's members use the metrics of its leader. A former leader still exports its
# last values, so the rules also require raft_role == 1.
#
# One Prometheus can watch several clusters, whose targets differ in the label `cluster` or
# `namespace`. Each aggregation and each join therefore keeps both. One cluster needs neither.
groups:
  - name: cinderblock-availability
    rules:
      - alert: CinderblockProcessDown
        expr: up{job=~"nbd-.+"} == 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} ({{ $labels.job }}) does not answer"
          description: Scrapes of its /metrics have failed for 30 s.

      # A deleted pod has no `up` series. Only replicas keep their names when they are recreated.
      - alert: CinderblockReplicaMissing
        expr: >-
          max by (cluster, namespace, node) (up{job="nbd-replica"} offset 15m)
          unless max by (cluster, namespace, node) (up{job="nbd-replica"})
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} is gone"
          description: This replica was a Prometheus target 15 minutes ago, but is missing now.

      # `absent` is silent while any cluster has the job. So a cluster must also have each job that it
      # had 15 minutes ago, and both jobs if it has one.
      - alert: CinderblockJobMissing
        expr: >-
          group by (cluster, namespace, job) (
            up{job=~"nbd-replica|nbd-lb"} offset 15m
            or label_replace(up{job="nbd-replica"}, "job", "nbd-lb", "", "")
            or label_replace(up{job="nbd-lb"}, "job", "nbd-replica", "", ""))
          unless on (cluster, namespace, job) up
          or ignoring (cluster, namespace) (absent(up{job="nbd-replica"}) or absent(up{job="nbd-lb"}))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus has no target of {{ $labels.job }}"
          description: All processes of this job are gone, or service discovery does not find them.

      - alert: CinderblockShardUnavailable
        expr: max by (cluster, namespace, shard) (lb_shard_reached) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} has no leader that a load balancer can reach"
          description: >-
            I/O to the shard's volumes is blocked. Usually a majority of its replicas is down.
            /health of each replica reports the reason.

      - alert: CinderblockLoadBalancerCutOff
        expr: >-
          lb_shard_reached == 0 and on (cluster, namespace, shard)
          max by (cluster, namespace, shard) (lb_shard_reached) == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} cannot reach the leader of shard {{ $labels.shard }}"
          description: Its clients are blocked, although other load balancers reach the leader.

      - alert: CinderblockLeaderLinkDown
        expr: lb_shard_forwarded == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} reaches shard {{ $labels.shard }} only through a follower"
          description: Its link to the leader is down. Requests take one more network hop.

      - alert: CinderblockClientsBlocked
        expr: nbd_sessions_stalled > 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} clients of {{ $labels.node }} wait for shard {{ $labels.shard }}"
          description: Their requests have no leader. /health of this process reports the reason.

      - alert: CinderblockShardCountMismatch
        expr: lb_shard_count_mismatch == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has another number of shards than the replicas"
          description: It refuses new clients. Restore the original list of shards, and restart it.

      - alert: CinderblockClusterIdConflict
        expr: increase(cluster_id_conflicts_total[2m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} is in contact with a process of another cluster"
          description: Nodes run without their disks, or an address is wrong. Its log has the IDs.

      - alert: CinderblockShardUnderReplicated
        expr: >-
          sum by (cluster, namespace, shard) (
            raft_member_alive >= 0 and on (cluster, namespace, node, shard) raft_role == 1)
          < count by (cluster, namespace, shard) (
            raft_member_alive >= 0 and on (cluster, namespace, node, shard) raft_role == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} is missing a replica"
          description: The leader reaches only {{ $value }} replicas. The shard needs a majority.

      - alert: CinderblockPlacementBlocked
        expr: >-
          max by (cluster, namespace) (
            placement_obstacles and on (cluster, namespace, node) raft_role{shard="0"} == 1) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The planner cannot repair or move replicas
          description: "`nbdctl cluster plan` names the obstacles and their remedies."

      - alert: CinderblockLeaderUnstable
        expr: max by (cluster, namespace, shard) (changes(raft_term[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} had {{ $value }} elections within 10 minutes"
          description: >-
            Each election pauses clients. Check for a slow disk, CPU overload or packet loss,
            which make a leader miss its heartbeats.

      - alert: CinderblockFewLoadBalancers
        expr: >-
          sum by (cluster, namespace) (up{job="nbd-lb"}) < 2
          and count by (cluster, namespace) (up{job="nbd-lb"}) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} load balancers are left"
          description: Without a load balancer, clients can only attach directly to replicas.

      - alert: CinderblockClientsStalled
        expr: >-
          sum by (cluster, namespace, shard) (increase(nbd_stall_seconds_count[5m]))
          - sum by (cluster, namespace, shard) (increase(nbd_stall_seconds_bucket{le="1.5"}[5m]))
          >= 0.5
        labels: {severity: warning}
        annotations:
          summary: "Clients of shard {{ $labels.shard }} stalled for longer than 1.5 s"
          description: A failover should be shorter. Check elections and log write latency.

  - name: cinderblock-replication
    rules:
      - alert: CinderblockReplicaLags
        expr: >-
          raft_member_lag_entries > 10000 and on (cluster, namespace, node, shard) raft_role == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} is {{ $value }} entries behind in shard {{ $labels.shard }}"
          description: Its disk or network is too slow, or it is catching up after an outage.

      - alert: CinderblockPeerUnreachable
        expr: min by (cluster, namespace, node, peer) (raft_connected) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot reach {{ $labels.peer }}"
          description: The connection has been down for 1 minute.

      - alert: CinderblockResyncStuck
        expr: >-
          (resync_size_bytes > resync_done_bytes) and changes(resync_done_bytes[10m]) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has stopped catching up in shard {{ $labels.shard }}"
          description: The resync has received no data for 10 minutes.

  - name: cinderblock-machines
    rules:
      # Each 10 MB may take one more second, so that the large writes of a busy disk do not count.
      - alert: CinderblockDiskSlow
        expr: >-
          (rate(log_write_seconds_sum[2m]) - rate(log_write_bytes_total[2m]) / 1e7)
          / rate(log_write_seconds_count[2m]) > 0.1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.node }} needs {{ $value | humanizeDuration }} for a write"
          description: Check the disk and its other users. Drain the node before you replace it.

      - alert: CinderblockDiskHung
        expr: log_write_pending_seconds > 10
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.node }} has not finished a write for {{ $value | humanizeDuration }}"
          description: Its replicas store nothing. Check the kernel log of the machine.

      - alert: CinderblockClockSkew
        expr: abs(process_clock_seconds - timestamp(process_clock_seconds)) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.node }} differs from that of Prometheus by {{ $value | humanizeDuration }}"
          description: Synchronize the clocks with NTP, so that the times in logs agree.

      - alert: CinderblockCertificateExpires
        # The second part covers earlier releases, which export only the time left.
        expr: >-
          tls_certificate_expiring == 1
          or (tls_certificate_seconds_left < 30 * 86400
            unless ignoring (file) tls_certificate_expiring)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            A certificate in {{ or $labels.file "server-cert.pem" }} of {{ $labels.node }} expires
            soon, or has expired
          description: >-
            `nbdctl health` has the time left and the remedy. If the process renews by itself, its
            log says why it cannot.

      - alert: CinderblockTlsFileInvalid
        expr: tls_last_reload_successful == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot use a file of its TLS directory"
          description: Its changes, such as revocations, do not count. The log has the reason.

      - alert: CinderblockTokenFileInvalid
        expr: token_file_last_reload_successful == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The token file of {{ $labels.node }} is unreadable or has an invalid line"
          description: Only the tokens of valid lines work. The log has the reason.

      - alert: CinderblockReloadFailed
        expr: config_last_reload_successful == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot reload cluster.toml, and keeps its old configuration"
          description: The log of the process has the reason and the remedy.

      - alert: CinderblockConfigDiffers
        # A process with --join has no file, and the digest 0.
        expr: >-
          count by (cluster, namespace) (
            count_values by (cluster, namespace) ("digest", config_digest != 0)) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The processes run {{ $value }} different cluster configurations"
          description: Copy the same cluster.toml to each machine, and reload its services.

  - name: cinderblock-space
    rules:
      - alert: CinderblockSpaceLow
        expr: store_available_bytes / store_disk_bytes < 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has {{ $value | humanizePercentage }} of its disk left"
          description: If any replica of a shard is full, writes that need new space get ENOSPC.

      - alert: CinderblockSpaceOut
        expr: store_available_bytes == 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has no disk space left"
          description: Writes that need new space get ENOSPC. Overwrites and trims continue.

      - alert: CinderblockSpaceRunsOut
        expr: >-
          predict_linear(store_available_bytes[1h], 24 * 3600) < 0
          and store_available_bytes / store_disk_bytes < 0.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} will run out of disk space within a day"
          description: The estimate is based on the growth in the last hour.

      - alert: CinderblockLogFull
        expr: log_live_bytes / log_max_bytes > 0.8
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The log of {{ $labels.node }} is {{ $value | humanizePercentage }} full"
          description: >-
            Above 60 %, writes are throttled to the pace of checkpoints. Either the disk is too
            slow, or a shard without a majority keeps the log from being freed.

  - name: cinderblock-integrity
    rules:
      - alert: CinderblockScheduleOverdue
        expr: max by (cluster, namespace, shard) (snapshots_automatic_overdue) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Volumes of shard {{ $labels.shard }} lack their scheduled snapshots"
          description: >-
            A volume or the shard has its maximum number of snapshots, or a disk is full.
            `nbdctl health` names the volume and the remedy.

      - alert: CinderblockCopyOverdue
        # A new leader needs some seconds for its first report.
        expr: max by (cluster, namespace, shard, kind) (max_over_time(volume_copies_overdue[2m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.kind }} of volumes in shard {{ $labels.shard }} is overdue"
          description: >-
            The job that runs `nbdctl {{ $labels.kind }}` has stopped, fails or is too slow.
            `nbdctl health` names the volumes.

      - alert: CinderblockDataUnrepairable
        expr: increase(integrity_unrepairable_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has a damaged block with no intact copy"
          description: Reads of the block fail. Overwrite it with data from a backup.

      - alert: CinderblockDataDamaged
        expr: increase(store_corrupt_reads_total[1h]) > 0 or increase(scrub_mismatches_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} found damaged data"
          description: The data was repaired from another replica. Replace the disk.

      - alert: CinderblockStoreDamaged
        expr: store_damaged == 1 or time() - store_discarded_timestamp_seconds < 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} started with a damaged data directory"
          description: >-
            The node discards its data once a majority holds it, and rejoins unless it is cordoned.
            Its log says what it waits for, or what an operator must do. Replace the disk.

  - name: cinderblock-clients
    rules:
      - alert: CinderblockRequestsFail
        expr: sum by (cluster, namespace, node, job) (rate(nbd_requests_failed_total[5m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} answers requests with errors"
          description: Valid requests fail, usually with ENOSPC. The process log has the reason.

      - alert: CinderblockConnectionsRefused
        expr: increase(nbd_connections_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} refuses connections"
          description: The process has reached --connections-max.

      - alert: CinderblockWritesSlow
        expr: >-
          histogram_quantile(0.99, sum by (cluster, namespace, le) (
            rate(nbd_requests_seconds_bucket{job="nbd-lb",op="write"}[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One write in a hundred takes longer than {{ $value | humanizeDuration }}"
          description: The dashboard's row "What is slow" shows the slow stage.

      - alert: CinderblockFileDescriptorsLow
        expr: process_open_fds{job=~"nbd-.+"} / process_max_fds > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} uses {{ $value | humanizePercentage }} of its file limit"
          description: At the limit, the process can neither accept connections nor open files.

  # A release of the Helm chart without a cluster gets only this group.
  - name: cinderblock-kubernetes
    rules:
      - alert: CinderblockDeviceFailed
        expr: nbd_device_state{state="failed"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The volume {{ $labels.volume }} has failed on {{ $labels.node }}"
          description: Its I/O fails until its pod is replaced. The events of the pod have the cause.

      - alert: CinderblockDeviceDisconnected
        expr: nbd_device_state{state="reconnecting"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The volume {{ $labels.volume }} has no connection on {{ $labels.node }}"
          description: Its I/O waits. Check the cluster, and the network of this machine.

      - alert: CinderblockKubeDutyFails
        expr: nbd_kube_duty_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "nbd-kube cannot look after {{ $labels.duty }}"
          description: Its log has the reason. I/O continues.

      - alert: CinderblockKubeDeletionsSuspended
        expr: nbd_kube_deletions_suspended == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "nbd-kube moves no pods away from lost machines"
          description: Too many machines are not ready. Check them and the API server.

      - alert: CinderblockKubeUpdateBlocked
        expr: nbd_kube_update_blocked == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The update of the nodes has stopped"
          description: The event UpdateBlocked has the reason.

      # A pod that cannot start is no target. The hour ends the alert after a wanted removal.
      - alert: CinderblockKubeMissing
        expr: >-
          group by (cluster, namespace) (max_over_time(up{job="nbd-kube"}[1h]))
          unless on (cluster, namespace) up{job="nbd-kube"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: nbd-kube does not run
          description: Pods stay on lost machines, and certificates are not renewed.
