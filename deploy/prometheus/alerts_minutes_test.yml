# promtool test rules alerts_minutes_test.yml
#
# Like alerts_test.yml, for series with one value each minute. A file has one evaluation interval,
# and promtool evaluates all rules at each step.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster neither hides the faults of others nor differs from them
    interval: 1m
    input_series:
      - {series: 'up{cluster="healthy",job="nbd-replica",node="nbd-1-1"}', values: '1x16'}
      - {series: 'up{cluster="healthy",job="nbd-lb",node="nbd-lb-1"}', values: '1x16'}
      - {series: 'up{cluster="healthy",job="nbd-lb",node="nbd-lb-2"}', values: '1x16'}
      - {series: 'lb_shard_reached{cluster="healthy",node="nbd-lb-1",shard="0"}', values: '1x16'}
      - {series: 'config_digest{cluster="healthy",node="nbd-lb-1"}', values: '1x16'}
      - {series: 'up{cluster="broken",job="nbd-lb",node="nbd-lb-1"}', values: '1x16'}
      - {series: 'up{cluster="broken",job="nbd-lb",node="nbd-lb-2"}', values: '0x16'}
      - {series: 'lb_shard_reached{cluster="broken",node="nbd-lb-1",shard="0"}', values: '0x16'}
      - {series: 'config_digest{cluster="broken",node="nbd-lb-1"}', values: '2x16'}
      - {series: 'up{namespace="gone",job="nbd-replica",node="nbd-1-1"}', values: '1x5 stale'}
    promql_expr_test:
      - expr: count by (alertname, cluster, namespace, job) (ALERTS)
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="CinderblockShardUnavailable", cluster="broken"}', value: 1}
          - {labels: '{alertname="CinderblockFewLoadBalancers", cluster="broken"}', value: 1}
          - {labels: '{alertname="CinderblockProcessDown", cluster="broken", job="nbd-lb"}', value: 1}
          - {labels: '{alertname="CinderblockJobMissing", cluster="broken", job="nbd-replica"}', value: 1}
          - {labels: '{alertname="CinderblockJobMissing", namespace="gone", job="nbd-replica"}', value: 1}
          - {labels: '{alertname="CinderblockReplicaMissing", namespace="gone"}', value: 1}

  - name: a stalled, a running and a finished resync
    interval: 1m
    input_series:
      - {series: 'resync_size_bytes{node="a",shard="0"}', values: '100x40'}
      - {series: 'resync_done_bytes{node="a",shard="0"}', values: '50x40'}
      - {series: 'resync_size_bytes{node="b",shard="0"}', values: '100x40'}
      - {series: 'resync_done_bytes{node="b",shard="0"}', values: '1+1x40'}
      - {series: 'resync_size_bytes{node="c",shard="0"}', values: '100x40'}
      - {series: 'resync_done_bytes{node="c",shard="0"}', values: '100x40'}
    promql_expr_test:
      - expr: ALERTS{alertname="CinderblockResyncStuck", alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: ALERTS{alertname="CinderblockResyncStuck", alertstate="firing", severity="warning", node="a", shard="0"}
            value: 1

  - name: space that runs out within a day, and much space that shrinks
    interval: 1m
    input_series:
      - {series: 'store_disk_bytes{node="a"}', values: '10000x90'}
      - {series: 'store_available_bytes{node="a"}', values: '4000-3x90'}
      - {series: 'store_disk_bytes{node="b"}', values: '10000x90'}
      - {series: 'store_available_bytes{node="b"}', values: '9000-7x90'}
    promql_expr_test:
      - expr: ALERTS{alertname="CinderblockSpaceRunsOut", alertstate="firing"}
        eval_time: 85m
        exp_samples:
          - labels: ALERTS{alertname="CinderblockSpaceRunsOut", alertstate="firing", severity="warning", node="a"}
            value: 1

  - name: a failed reload, and a rollout that ends late
    interval: 1m
    input_series:
      - {series: 'config_last_reload_successful{node="a"}', values: '1x80'}
      - {series: 'config_last_reload_successful{node="b"}', values: '0x70 1x9'}
      - {series: 'config_digest{node="a"}', values: '4000000001x80'}
      - {series: 'config_digest{node="b"}', values: '4000000002x70 4000000001x9'}
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertstate="firing", alertname=~".*(Reload|Config).*"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="CinderblockReloadFailed", node="b"}', value: 1}
      - expr: count(ALERTS{alertstate="firing", alertname="CinderblockConfigDiffers"})
        eval_time: 62m
        exp_samples:
          - {labels: '{}', value: 1}
      - {expr: 'ALERTS{alertname=~".*(Reload|Config).*"}', eval_time: 75m, exp_samples: []}

  - name: a short certificate that is renewed in time, and one for browsers that is not
    interval: 1m
    input_series:
      - {series: 'tls_certificate_seconds_left{node="a"}', values: '864000-60x10'}
      - {series: 'tls_certificate_expiring{node="a", file="server-cert.pem"}', values: '0x10'}
      - {series: 'tls_certificate_seconds_left{node="b"}', values: '259200-60x10'}
      - {series: 'tls_certificate_expiring{node="b", file="server-cert.pem"}', values: '0x10'}
      - {series: 'tls_certificate_expiring{node="b", file="http-cert.pem"}', values: '1x10'}
    promql_expr_test:
      - expr: count by (node, file) (ALERTS{alertname=~".*CertificateExpires", alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{node="b", file="http-cert.pem"}', value: 1}

  - name: token files and TLS files that stay broken, or are corrected
    interval: 1m
    input_series:
      - {series: 'token_file_last_reload_successful{node="a"}', values: '0x10'}
      - {series: 'token_file_last_reload_successful{node="b"}', values: '0x6 1x3'}
      - {series: 'tls_last_reload_successful{node="a"}', values: '0x6 1x3'}
      - {series: 'tls_last_reload_successful{node="b"}', values: '0x10'}
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS{alertname=~".*FileInvalid", alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="CinderblockTokenFileInvalid", node="a"}', value: 1}
          - {labels: '{alertname="CinderblockTlsFileInvalid", node="b"}', value: 1}

  - name: certificates of an earlier release with 31 days, with 29 days, and one that is renewed
    interval: 1m
    input_series:
      - {series: 'tls_certificate_seconds_left{node="a"}', values: '2678400-60x10'}
      - {series: 'tls_certificate_seconds_left{node="b"}', values: '2505600-60x10'}
      - {series: 'tls_certificate_seconds_left{node="c"}', values: '-60x7 34560000x2'}
    promql_expr_test:
      - expr: count by (node) (ALERTS{alertname="CinderblockCertificateExpires", alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{node="b"}', value: 1}

  - name: a schedule that stays overdue under a new leader, and one that recovers
    interval: 1m
    input_series:
      - {series: 'snapshots_automatic_overdue{node="a",shard="0"}', values: '1x5 0x10'}
      - {series: 'snapshots_automatic_overdue{node="b",shard="0"}', values: '0x5 1x10'}
      - {series: 'snapshots_automatic_overdue{node="a",shard="1"}', values: '3x5 0x10'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="CinderblockScheduleOverdue", alertstate="firing"}', eval_time: 5m, exp_samples: []}
      - expr: count by (shard) (ALERTS{alertname="CinderblockScheduleOverdue", alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{shard="0"}', value: 1}

  - name: a backup that stays overdue under a new leader, and a mirror that recovers
    interval: 1m
    input_series:
      - {series: 'volume_copies_overdue{node="a",shard="0",kind="backup"}', values: '1x4 0x11'}
      - {series: 'volume_copies_overdue{node="b",shard="0",kind="backup"}', values: '0x5 1x10'}
      - {series: 'volume_copies_overdue{node="a",shard="0",kind="mirror"}', values: '3x4 0x11'}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="CinderblockCopyOverdue", alertstate="firing"}', eval_time: 5m, exp_samples: []}
      - expr: count by (kind) (ALERTS{alertname="CinderblockCopyOverdue", alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{kind="backup"}', value: 1}

  - name: the planner stays blocked under a new leader, and the former leader does not count
    interval: 1m
    input_series:
      - {series: 'placement_obstacles{node="a"}', values: '1x20'}
      - {series: 'placement_obstacles{node="b"}', values: '0x5 2x6 0x7'}
      - {series: 'raft_role{node="a",shard="0"}', values: '1x5 0x14'}
      - {series: 'raft_role{node="b",shard="0"}', values: '0x5 1x14'}
    promql_expr_test:
      - expr: count(ALERTS{alertname="CinderblockPlacementBlocked", alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - {labels: '{}', value: 1}
      - {expr: 'ALERTS{alertname="CinderblockPlacementBlocked"}', eval_time: 15m, exp_samples: []}

  - name: a failed device counts, but neither a short reconnect nor a migration
    interval: 1m
    input_series:
      - {series: 'nbd_device_state{volume="a",state="failed"}', values: '1x3'}
      - {series: 'nbd_device_state{volume="b",state="reconnecting"}', values: '1x3'}
      - {series: 'nbd_device_state{volume="c",state="reconnecting"}', values: '_ _ 1 1'}
      - {series: 'nbd_device_state{volume="d",state="taken_over"}', values: '1x3'}
      - {series: 'nbd_device_state{volume="e",state="connected"}', values: '1x3'}
    promql_expr_test:
      - expr: count by (alertname, volume) (ALERTS{alertname=~"CinderblockDevice.*", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CinderblockDeviceFailed",volume="a"}', value: 1}
          - {labels: '{alertname="CinderblockDeviceDisconnected",volume="b"}', value: 1}

  - name: lasting problems of nbd-kube count, but neither a new pod nor a normal update
    interval: 1m
    input_series:
      - {series: 'nbd_kube_duty_failing{namespace="bad",duty="claims"}', values: '1x31'}
      - {series: 'nbd_kube_deletions_suspended{namespace="bad"}', values: '1x31'}
      - {series: 'nbd_kube_update_blocked{namespace="bad"}', values: '1x31'}
      - {series: 'up{namespace="gone",job="nbd-kube",node="a"}', values: '1x5 stale'}
      - {series: 'nbd_kube_duty_failing{namespace="good",duty="claims"}', values: '0x28 1x2'}
      - {series: 'nbd_kube_update_blocked{namespace="good"}', values: '0x20 1x10'}
      - {series: 'up{namespace="good",job="nbd-kube",node="a"}', values: '1x5 stale'}
      - {series: 'up{namespace="good",job="nbd-kube",node="b"}', values: '_x7 1x24'}
    promql_expr_test:
      - expr: count by (alertname, namespace) (ALERTS{alertname=~"CinderblockKube.*", alertstate="firing"})
        eval_time: 31m
        exp_samples:
          - {labels: '{alertname="CinderblockKubeDutyFails",namespace="bad"}', value: 1}
          - {labels: '{alertname="CinderblockKubeDeletionsSuspended",namespace="bad"}', value: 1}
          - {labels: '{alertname="CinderblockKubeUpdateBlocked",namespace="bad"}', value: 1}
          - {labels: '{alertname="CinderblockKubeMissing",namespace="gone"}', value: 1}
