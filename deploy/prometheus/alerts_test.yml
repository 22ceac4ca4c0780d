# promtool test rules alerts_test.yml
#
# Checks that each rule fires on time and not earlier. Some cases check that a rule stays silent in
# a similar but harmless state. Series have one value every 5 s.
rule_files: [alerts.yml]
evaluation_interval: 5s

tests:
  - name: a process that is down, and one that restarts in time
    interval: 5s
    input_series:
      - {series: 'up{job="nbd-replica",node="nbd-1-1"}', values: '1x5 0x20'}
      - {series: 'up{job="nbd-replica",node="nbd-1-2"}', values: '1x5 0x3 1x17'}
      - {series: 'up{job="other",node="x"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 45s, alertname: CinderblockProcessDown, exp_alerts: []}
      - eval_time: 70s
        alertname: CinderblockProcessDown
        exp_alerts:
          - exp_labels: {severity: warning, job: nbd-replica, node: nbd-1-1}
            exp_annotations:
              summary: nbd-1-1 (nbd-replica) does not answer
              description: Scrapes of its /metrics have failed for 30 s.

  - name: a replica without a target, and a job without any
    interval: 5s
    input_series:
      - {series: 'up{job="nbd-replica",node="nbd-1-1"}', values: '1x60 _x200'}
      - {series: 'up{job="nbd-replica",node="nbd-1-2"}', values: '1x260'}
    promql_expr_test:
      - expr: ALERTS{alertname=~"Cinderblock.+Missing", alertstate="firing"}
        eval_time: 17m
        exp_samples:
          - labels: ALERTS{alertname="CinderblockJobMissing", alertstate="firing", job="nbd-lb", severity="critical"}
            value: 1
          - labels: ALERTS{alertname="CinderblockReplicaMissing", alertstate="firing", node="nbd-1-1", severity="warning"}
            value: 1

  - name: a shard that no load balancer reaches, and a shard that only one reaches
    interval: 5s
    input_series:
      - {series: 'lb_shard_reached{node="nbd-lb-1",shard="0"}', values: '0x10'}
      - {series: 'lb_shard_reached{node="nbd-lb-2",shard="0"}', values: '0x10'}
      - {series: 'lb_shard_reached{node="nbd-lb-1",shard="1"}', values: '0x10'}
      - {series: 'lb_shard_reached{node="nbd-lb-2",shard="1"}', values: '1x10'}
    promql_expr_test:
      - expr: ALERTS{alertname="CinderblockShardUnavailable", alertstate="firing"}
        eval_time: 20s
        exp_samples:
          - labels: ALERTS{alertname="CinderblockShardUnavailable", alertstate="firing", severity="critical", shard="0"}
            value: 1
      - expr: ALERTS{alertname="CinderblockLoadBalancerCutOff", alertstate="firing"}
        eval_time: 20s
        exp_samples:
          - labels: ALERTS{alertname="CinderblockLoadBalancerCutOff", alertstate="firing", severity="critical", node="nbd-lb-1", shard="1"}
            value: 1

  - name: a lasting detour and a lasting stall, and short ones
    interval: 5s
    input_series:
      - {series: 'lb_shard_forwarded{node="nbd-lb-1",shard="0"}', values: '1x20'}
      - {series: 'lb_shard_forwarded{node="nbd-lb-2",shard="0"}', values: '0x10 1x10'}
      - {series: 'nbd_sessions_stalled{node="nbd-lb-1",shard="1"}', values: '3x20'}
      - {series: 'nbd_sessions_stalled{node="nbd-lb-2",shard="1"}', values: '0x13 3 0x5'}
    promql_expr_test:
      - expr: ALERTS{alertname=~"Cinderblock(LeaderLinkDown|ClientsBlocked)", alertstate="firing"}
        eval_time: 70s
        exp_samples:
          - labels: ALERTS{alertname="CinderblockLeaderLinkDown", alertstate="firing", severity="warning", node="nbd-lb-1", shard="0"}
            value: 1
          - labels: ALERTS{alertname="CinderblockClientsBlocked", alertstate="firing", severity="critical", node="nbd-lb-1", shard="1"}
            value: 1

  - name: a load balancer with a wrong number of shards
    interval: 5s
    input_series:
      - {series: 'lb_shard_count_mismatch{node="nbd-lb-1"}', values: '1x10'}
      - {series: 'lb_shard_count_mismatch{node="nbd-lb-2"}', values: '0x10'}
    promql_expr_test:
      - expr: ALERTS{alertname="CinderblockShardCountMismatch", alertstate="firing"}
        eval_time: 20s
        exp_samples:
          - labels: ALERTS{alertname="CinderblockShardCountMismatch", alertstate="firing", severity="critical", node="nbd-lb-1"}
            value: 1

  - name: a load balancer that refuses another cluster
    interval: 5s
    input_series:
      - {series: 'cluster_id_conflicts_total{node="nbd-lb-1"}', values: '0+5x10'}
      - {series: 'cluster_id_conflicts_total{node="nbd-lb-2"}', values: '7x10'}
    promql_expr_test:
      - expr: ALERTS{alertname="CinderblockClusterIdConflict", alertstate="firing"}
        eval_time: 20s
        exp_samples:
          - labels: ALERTS{alertname="CinderblockClusterIdConflict", alertstate="firing", severity="critical", node="nbd-lb-1"}
            value: 1

  - name: two of three replicas; stale metrics of a former leader are ignored
    interval: 5s
    input_series:
      - {series: 'raft_role{node="a",shard="0"}', values: '1x30'}
      - {series: 'raft_role{node="b",shard="0"}', values: '0x30'}
      - {series: 'raft_member_alive{node="a",shard="0",member="a"}', values: '1x30'}
      - {series: 'raft_member_alive{node="a",shard="0",member="b"}', values: '1x30'}
      - {series: 'raft_member_alive{node="a",shard="0",member="c"}', values: '0x30'}
      - {series: 'raft_role{node="a",shard="1"}', values: '1x30'}
      - {series: 'raft_role{node="b",shard="1"}', values: '0x30'}
      - {series: 'raft_member_alive{node="a",shard="1",member="a"}', values: '1x30'}
      - {series: 'raft_member_alive{node="a",shard="1",member="b"}', values: '1x30'}
      - {series: 'raft_member_alive{node="b",shard="1",member="a"}', values: '0x30'}
      - {series: 'raft_member_alive{node="b",shard="1",member="b"}', values: '1x30'}
    promql_expr_test:
      - expr: ALERTS{alertname="CinderblockShardUnderReplicated", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - labels: ALERTS{alertname="CinderblockShardUnderReplicated", alertstate="firing", severity="warning", shard="0"}
            value: 1

  - name: many elections, and a single failover
    interval: 5s
    input_series:
      - {series: 'raft_term{node="a",shard="0"}', values: '1+1x10 11x20'}
      - {series: 'raft_term{node="a",shard="1"}', values: '1x10 2x20'}
    promql_expr_test:
      - expr: ALERTS{alertname="CinderblockLeaderUnstable", alertstate="firing"}
        eval_time: 90s
        exp_samples:
          - labels: ALERTS{alertname="CinderblockLeaderUnstable", alertstate="firing", severity="warning", shard="0"}
            value: 1

  - name: no load balancer is left
    interval: 5s
    input_series:
      - {series: 'up{job="nbd-lb",node="nbd-lb-1"}', values: '1x10 0x30'}
      - {series: 'up{job="nbd-lb",node="nbd-lb-2"}', values: '1x10 0x30'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="CinderblockFewLoadBalancers"}', eval_time: 40s, exp_samples: []}
      - expr: ALERTS{alertname="CinderblockFewLoadBalancers", alertstate="firing"}
        eval_time: 2m
        exp_samples:
          - labels: ALERTS{alertname="CinderblockFewLoadBalancers", alertstate="firing", severity="warning"}
            value: 1

  - name: a set-up with one load balancer raises no alert
    interval: 5s
    input_series:
      - {series: 'up{job="nbd-lb",node="nbd-lb-1"}', values: '1x40'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="CinderblockFewLoadBalancers"}', eval_time: 2m, exp_samples: []}

  - name: a stall of seconds, and a normal failover
    interval: 5s
    input_series:
      - {series: 'nbd_stall_seconds_count{node="nbd-lb-1",shard="0"}', values: '0x5 2x30'}
      - {series: 'nbd_stall_seconds_bucket{node="nbd-lb-1",shard="0",le="1.5"}', values: '0x36'}
      - {series: 'nbd_stall_seconds_count{node="nbd-lb-1",shard="1"}', values: '0x5 2x30'}
      - {series: 'nbd_stall_seconds_bucket{node="nbd-lb-1",shard="1",le="1.5"}', values: '0x5 2x30'}
    promql_expr_test:
      - expr: ALERTS{alertname="CinderblockClientsStalled", alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - labels: ALERTS{alertname="CinderblockClientsStalled", alertstate="firing", severity="warning", shard="0"}
            value: 1

  - name: a replica that lags, reported by the current leader and by a former one
    interval: 5s
    input_series:
      - {series: 'raft_role{node="a",shard="0"}', values: '1x40'}
      - {series: 'raft_role{node="b",shard="0"}', values: '0x40'}
      - {series: 'raft_member_lag_entries{node="a",shard="0",member="c"}', values: '20000x40'}
      - {series: 'raft_member_lag_entries{node="a",shard="0",member="b"}', values: '3x40'}
      - {series: 'raft_member_lag_entries{node="b",shard="0",member="a"}', values: '50000x40'}
    alert_rule_test:
      - eval_time: 150s
        alertname: CinderblockReplicaLags
        exp_alerts:
          - exp_labels: {severity: warning, node: a, shard: "0", member: c}
            exp_annotations:
              summary: c is 20000 entries behind in shard 0
              description: Its disk or network is too slow, or it is catching up after an outage.

  - name: a peer without a connection
    interval: 5s
    input_series:
      - {series: 'raft_connected{node="a",peer="b",lane="control"}', values: '1x30'}
      - {series: 'raft_connected{node="a",peer="b",lane="bulk"}', values: '0x30'}
      - {series: 'raft_connected{node="a",peer="c",lane="control"}', values: '1x30'}
    promql_expr_test:
      - expr: ALERTS{alertname="CinderblockPeerUnreachable", alertstate="firing"}
        eval_time: 90s
        exp_samples:
          - labels: ALERTS{alertname="CinderblockPeerUnreachable", alertstate="firing", severity="warning", node="a", peer="b"}
            value: 1

  - name: space that is low, out, and enough
    interval: 5s
    input_series:
      - {series: 'store_disk_bytes{node="a"}', values: '1000x30'}
      - {series: 'store_available_bytes{node="a"}', values: '50x30'}
      - {series: 'store_disk_bytes{node="b"}', values: '1000x30'}
      - {series: 'store_available_bytes{node="b"}', values: '0x30'}
      - {series: 'store_disk_bytes{node="c"}', values: '1000x30'}
      - {series: 'store_available_bytes{node="c"}', values: '500x30'}
    promql_expr_test:
      - expr: count(ALERTS{alertname="CinderblockSpaceLow", alertstate="firing", node=~"a|b"})
        eval_time: 90s
        exp_samples: [{labels: '{}', value: 2}]
      - {expr: 'ALERTS{alertname=~"CinderblockSpace.*", node="c"}', eval_time: 90s, exp_samples: []}
      - expr: ALERTS{alertname="CinderblockSpaceOut", alertstate="firing"}
        eval_time: 90s
        exp_samples:
          - labels: ALERTS{alertname="CinderblockSpaceOut", alertstate="firing", severity="critical", node="b"}
            value: 1

  - name: a log that is nearly full
    interval: 5s
    input_series:
      - {series: 'log_live_bytes{node="a"}', values: '900x40'}
      - {series: 'log_max_bytes{node="a"}', values: '1000x40'}
      - {series: 'log_live_bytes{node="b"}', values: '500x40'}
      - {series: 'log_max_bytes{node="b"}', values: '1000x40'}
    alert_rule_test:
      - {eval_time: 1m, alertname: CinderblockLogFull, exp_alerts: []}
      - eval_time: 150s
        alertname: CinderblockLogFull
        exp_alerts:
          - exp_labels: {severity: warning, node: a}
            exp_annotations:
              summary: The log of a is 90% full
              description: >-
                Above 60 %, writes are throttled to the pace of checkpoints. Either the disk is too
                slow, or a shard without a majority keeps the log from being freed.

  - name: damaged data, repaired and not
    interval: 5s
    input_series:
      - {series: 'integrity_unrepairable_total{node="a"}', values: '0x5 1x20'}
      - {series: 'store_corrupt_reads_total{node="b"}', values: '0x5 1x20'}
      - {series: 'scrub_mismatches_total{node="c"}', values: '0x5 1x20'}
      - {series: 'scrub_mismatches_total{node="d"}', values: '7x25'}
    promql_expr_test:
      - expr: ALERTS{alertname=~"CinderblockData.*", alertstate="firing"}
        eval_time: 60s
        exp_samples:
          - labels: ALERTS{alertname="CinderblockDataUnrepairable", alertstate="firing", severity="critical", node="a"}
            value: 1
          - labels: ALERTS{alertname="CinderblockDataDamaged", alertstate="firing", severity="warning", node="b"}
            value: 1
          - labels: ALERTS{alertname="CinderblockDataDamaged", alertstate="firing", severity="warning", node="c"}
            value: 1

  - name: a damaged store, kept and discarded
    interval: 5s
    input_series:
      - {series: 'store_damaged{node="a"}', values: '1x25'}
      - {series: 'store_damaged{node="b"}', values: '0x25'}
      - {series: 'store_discarded_timestamp_seconds{node="b"}', values: '0x25'}
      - {series: 'store_discarded_timestamp_seconds{node="c"}', values: '-4000x25'}
    promql_expr_test:
      - expr: ALERTS{alertname="CinderblockStoreDamaged", alertstate="firing"}
        eval_time: 60s
        exp_samples:
          - labels: ALERTS{alertname="CinderblockStoreDamaged", alertstate="firing", severity="warning", node="a"}
            value: 1
          - labels: ALERTS{alertname="CinderblockStoreDamaged", alertstate="firing", severity="warning", node="b"}
            value: 1

  - name: requests that fail, refused connections, file descriptors running out
    interval: 5s
    input_series:
      - {series: 'nbd_requests_failed_total{job="nbd-lb",node="a"}', values: '0+1x60'}
      - {series: 'nbd_requests_failed_total{job="nbd-lb",node="b"}', values: '9x60'}
      - {series: 'nbd_connections_refused_total{job="nbd-lb",node="a"}', values: '0x5 4x55'}
      - {series: 'process_open_fds{job="nbd-lb",node="a"}', values: '900x60'}
      - {series: 'process_max_fds{job="nbd-lb",node="a"}', values: '1000x60'}
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="CinderblockRequestsFail", node="a"}', value: 1}
          - {labels: '{alertname="CinderblockConnectionsRefused", node="a"}', value: 1}
          - {labels: '{alertname="CinderblockFileDescriptorsLow", node="a"}', value: 1}

  - name: slow writes
    interval: 5s
    input_series:
      - {series: 'nbd_requests_seconds_bucket{job="nbd-lb",node="a",op="write",le="0.1"}', values: '0+90x150'}
      - {series: 'nbd_requests_seconds_bucket{job="nbd-lb",node="a",op="write",le="0.2"}', values: '0+100x150'}
      - {series: 'nbd_requests_seconds_bucket{job="nbd-lb",node="a",op="write",le="+Inf"}', values: '0+100x150'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="CinderblockWritesSlow", alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: ALERTS{alertname="CinderblockWritesSlow", alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: ALERTS{alertname="CinderblockWritesSlow", alertstate="firing", severity="warning"}
            value: 1

  - name: a slow disk, a busy one, an idle one, and one that stalls once
    interval: 5s
    input_series:
      - {series: 'log_write_seconds_sum{node="slow"}', values: '0+5x80'}
      - {series: 'log_write_seconds_count{node="slow"}', values: '0+25x80'}
      - {series: 'log_write_bytes_total{node="slow"}', values: '0+102400x80'}
      - {series: 'log_write_seconds_sum{node="busy"}', values: '0+5x80'}
      - {series: 'log_write_seconds_count{node="busy"}', values: '0+25x80'}
      - {series: 'log_write_bytes_total{node="busy"}', values: '0+200000000x80'}
      - {series: 'log_write_seconds_sum{node="idle"}', values: '9x80'}
      - {series: 'log_write_seconds_count{node="idle"}', values: '9x80'}
      - {series: 'log_write_bytes_total{node="idle"}', values: '9x80'}
      - {series: 'log_write_seconds_sum{node="once"}', values: '0x5 4x74'}
      - {series: 'log_write_seconds_count{node="once"}', values: '0x5 1x74'}
      - {series: 'log_write_bytes_total{node="once"}', values: '0x5 4096x74'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="CinderblockDiskSlow", alertstate="firing"}', eval_time: 2m, exp_samples: []}
      - expr: ALERTS{alertname="CinderblockDiskSlow", alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - labels: ALERTS{alertname="CinderblockDiskSlow", alertstate="firing", severity="warning", node="slow"}
            value: 1

  - name: a disk that hangs, and one that a checkpoint delays
    interval: 5s
    input_series:
      - {series: 'log_write_pending_seconds{node="a"}', values: '0+5x10'}
      - {series: 'log_write_pending_seconds{node="b"}', values: '3x10'}
    alert_rule_test:
      - {eval_time: 10s, alertname: CinderblockDiskHung, exp_alerts: []}
      - eval_time: 15s
        alertname: CinderblockDiskHung
        exp_alerts:
          - exp_labels: {severity: warning, node: a}
            exp_annotations:
              summary: The disk of a has not finished a write for 15s
              description: Its replicas store nothing. Check the kernel log of the machine.

  - name: clocks that are ahead, behind, and nearly right
    interval: 5s
    input_series:
      - {series: 'process_clock_seconds{node="a"}', values: '1200+5x80'}
      - {series: 'process_clock_seconds{node="b"}', values: '-30+5x80'}
      - {series: 'process_clock_seconds{node="c"}', values: '1+5x80'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="CinderblockClockSkew", alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (node) (ALERTS{alertname="CinderblockClockSkew", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{node="a"}', value: 1}
          - {labels: '{node="b"}', value: 1}
