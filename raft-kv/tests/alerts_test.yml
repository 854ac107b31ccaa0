# Run by raft-kv/tests/metrics.rs: promtool test rules.
rule_files: [../../docs/alerts.yml]
evaluation_interval: 5m

tests:
  - name: a cluster that is well
    interval: 1m
    input_series:
      - {series: 'up{job="etcd-raft-kv", instance="a"}', values: '1x120'}
      - {series: 'raft_kv_has_leader{job="etcd-raft-kv", instance="a"}', values: '1x120'}
      - {series: 'raft_kv_leader_changes_total{job="etcd-raft-kv", instance="a"}', values: '1x60 2x60'}
      - {series: 'raft_kv_log_sync_seconds_bucket{job="etcd-raft-kv", instance="a", le="0.256"}', values: '0+100x120'}
      - {series: 'raft_kv_log_sync_seconds_bucket{job="etcd-raft-kv", instance="a", le="+Inf"}', values: '0+100x120'}
      - {series: 'raft_kv_peer_round_trip_seconds_bucket{job="etcd-raft-kv", instance="a", To="2", le="0.1024"}', values: '0+100x120'}
      - {series: 'raft_kv_peer_round_trip_seconds_bucket{job="etcd-raft-kv", instance="a", To="2", le="+Inf"}', values: '0+100x120'}
      - {series: 'raft_kv_disk_bytes{job="etcd-raft-kv", instance="a"}', values: '9000000000x120'}
      - {series: 'raft_kv_disk_limit_bytes{job="etcd-raft-kv", instance="a"}', values: '10000000000x120'}
      # A short-lived certificate.
      - {series: 'raft_kv_certificate_expiry_seconds{job="etcd-raft-kv", instance="a"}', values: '200000x120'}
      - {series: 'raft_kv_certificate_renewal_deadline_seconds{job="etcd-raft-kv", instance="a"}', values: '150000x120'}
      - {series: 'raft_kv_certificate_renewal_deadline_seconds{job="etcd-raft-kv", instance="b"}', values: '0x120'}
      - {series: 'raft_kv_voters{job="etcd-raft-kv", instance="a"}', values: '3x120'}
      - {series: 'raft_kv_failure_tolerance{job="etcd-raft-kv", instance="a"}', values: '1x120'}
      # A restart of node 2.
      - {series: 'raft_kv_voter_link_broken{job="etcd-raft-kv", instance="a", member="2", peer="3"}', values: '0x98 1x1 0x20'}
      - {series: 'raft_kv_certificate_expiry_seconds{job="etcd-raft-kv", instance="b"}', values: '0x120'}
      - {series: 'raft_kv_certificates_failed{job="etcd-raft-kv", instance="a"}', values: '0x120'}
      - {series: 'raft_kv_state_bytes{job="etcd-raft-kv", instance="a"}', values: '79x120'}
      - {series: 'raft_kv_state_limit_bytes{job="etcd-raft-kv", instance="a"}', values: '100x120'}
      - {series: 'raft_kv_share_used_percent{job="etcd-raft-kv", instance="a"}', values: '80x120'}
      - {series: 'raft_kv_last_backup_seconds{job="etcd-raft-kv", instance="a"}', values: '0x120'}
      - {series: 'raft_kv_disk_hanging_seconds{job="etcd-raft-kv", instance="a"}', values: '0x120'}
      - {series: 'raft_kv_task_failing{job="etcd-raft-kv", instance="a", task="send"}', values: '0x120'}
      - {series: 'raft_kv_task_failures_total{job="etcd-raft-kv", instance="a", task="send"}', values: '0x90 1x30'}
      - {series: 'raft_kv_clients_expiring{job="etcd-raft-kv", instance="a", credential="token"}', values: '0x120'}
      # A rolling change of the CAs, and another cluster with its own CA.
      - {series: 'raft_kv_security_setting{job="etcd-raft-kv", instance="a", setting="ca.crt"}', values: '7x80 8x40'}
      - {series: 'raft_kv_security_setting{job="etcd-raft-kv", instance="b", setting="ca.crt"}', values: '7x110 8x10'}
      - {series: 'raft_kv_security_setting{job="etcd-raft-kv", cluster="other", instance="c", setting="ca.crt"}', values: '9x120'}
      # A quick repair.
      - {series: 'raft_kv_damaged_files{job="etcd-raft-kv", instance="a"}', values: '0x93 1x7 0x18'}
    alert_rule_test: &silent
      - {eval_time: 100m, alertname: RaftKvDamageNotRepaired}
      - {eval_time: 100m, alertname: RaftKvDiskHangs}
      - {eval_time: 100m, alertname: RaftKvTaskFailing}
      - {eval_time: 100m, alertname: RaftKvNoLeader}
      - {eval_time: 100m, alertname: RaftKvMemberDown}
      - {eval_time: 100m, alertname: RaftKvVoterMissing}
      - {eval_time: 100m, alertname: RaftKvVoterLinkBroken}
      - {eval_time: 100m, alertname: RaftKvUnstableLeader}
      - {eval_time: 100m, alertname: RaftKvSlowDisk}
      - {eval_time: 100m, alertname: RaftKvSlowMember}
      - {eval_time: 100m, alertname: RaftKvSlowNetwork}
      - {eval_time: 100m, alertname: RaftKvDiskFullSoon}
      - {eval_time: 100m, alertname: RaftKvCertificateExpires}
      - {eval_time: 100m, alertname: RaftKvCertificatesFailed}
      - {eval_time: 100m, alertname: RaftKvClientExpires}
      - {eval_time: 100m, alertname: RaftKvSecuritySettingsDiffer}
      - {eval_time: 100m, alertname: RaftKvStateFullSoon}
      - {eval_time: 100m, alertname: RaftKvStateFull}
      - {eval_time: 100m, alertname: RaftKvShareUsedSoon}
      - {eval_time: 100m, alertname: RaftKvMemoryShareUsed}
      - {eval_time: 100m, alertname: RaftKvTooManyClients}
      - {eval_time: 100m, alertname: RaftKvNoBackup}

  - name: a cluster that is younger than two days needs no backup yet
    interval: 1m
    input_series:
      - {series: 'raft_kv_last_backup_seconds{job="etcd-raft-kv", instance="a"}', values: '_x2800 0x200'}
    alert_rule_test:
      - {eval_time: 2990m, alertname: RaftKvNoBackup}

  - name: everything is wrong
    interval: 1m
    input_series:
      - {series: 'up{job="etcd-raft-kv", instance="a"}', values: '0x3000'}
      - {series: 'raft_kv_has_leader{job="etcd-raft-kv", instance="a"}', values: '0x3000'}
      - {series: 'raft_kv_leader_changes_total{job="etcd-raft-kv", instance="a"}', values: '0+1x3000'}
      - {series: 'raft_kv_budget_shortages_total{job="etcd-raft-kv", instance="a", budget="replies"}', values: '0+1x3000'}
      - {series: 'raft_kv_log_sync_seconds_bucket{job="etcd-raft-kv", instance="a", le="0.512"}', values: '0x3000'}
      - {series: 'raft_kv_log_sync_seconds_bucket{job="etcd-raft-kv", instance="a", le="1.024"}', values: '0+100x3000'}
      - {series: 'raft_kv_log_sync_seconds_bucket{job="etcd-raft-kv", instance="a", le="+Inf"}', values: '0+100x3000'}
      - {series: 'raft_kv_peer_round_trip_seconds_bucket{job="etcd-raft-kv", instance="a", To="2", le="0.2048"}', values: '0x3000'}
      - {series: 'raft_kv_peer_round_trip_seconds_bucket{job="etcd-raft-kv", instance="a", To="2", le="0.4096"}', values: '0+100x3000'}
      - {series: 'raft_kv_peer_round_trip_seconds_bucket{job="etcd-raft-kv", instance="a", To="2", le="+Inf"}', values: '0+100x3000'}
      - {series: 'raft_kv_disk_bytes{job="etcd-raft-kv", instance="a"}', values: '9600000000x3000'}
      - {series: 'raft_kv_disk_limit_bytes{job="etcd-raft-kv", instance="a"}', values: '10000000000x3000'}
      - {series: 'raft_kv_slow_member_seconds{job="etcd-raft-kv", instance="a", member="2", cause="disk"}', values: '0.05x3000'}
      # Little free space on a small disk.
      - {series: 'raft_kv_disk_bytes{job="etcd-raft-kv", instance="b"}', values: '300000000x3000'}
      - {series: 'raft_kv_disk_limit_bytes{job="etcd-raft-kv", instance="b"}', values: '400000000x3000'}
      - {series: 'raft_kv_certificate_expiry_seconds{job="etcd-raft-kv", instance="a"}', values: '2592000x3000'}
      - {series: 'raft_kv_certificate_renewal_deadline_seconds{job="etcd-raft-kv", instance="a"}', values: '1x3000'}
      - {series: 'raft_kv_voters{job="etcd-raft-kv", instance="a"}', values: '5x3000'}
      - {series: 'raft_kv_failure_tolerance{job="etcd-raft-kv", instance="a"}', values: '1x3000'}
      - {series: 'raft_kv_voter_link_broken{job="etcd-raft-kv", instance="a", member="2", peer="3"}', values: '1x3000'}
      - {series: 'raft_kv_certificates_failed{job="etcd-raft-kv", instance="a"}', values: '1x3000'}
      - {series: 'raft_kv_state_bytes{job="etcd-raft-kv", instance="a"}', values: '100x3000'}
      - {series: 'raft_kv_state_limit_bytes{job="etcd-raft-kv", instance="a"}', values: '100x3000'}
      - {series: 'raft_kv_share_used_percent{job="etcd-raft-kv", instance="a"}', values: '81x3000'}
      - {series: 'raft_kv_last_backup_seconds{job="etcd-raft-kv", instance="a"}', values: '0x3000'}
      - {series: 'raft_kv_last_backup_seconds{job="etcd-raft-kv", instance="b"}', values: '60x3000'}
      - {series: 'raft_kv_disk_hanging_seconds{job="etcd-raft-kv", instance="a"}', values: '3+60x3000'}
      - {series: 'raft_kv_task_failing{job="etcd-raft-kv", instance="a", task="snapshot"}', values: '1x3000'}
      - {series: 'raft_kv_task_failures_total{job="etcd-raft-kv", instance="a", task="send"}', values: '0+1x3000'}
      - {series: 'raft_kv_repaired{job="etcd-raft-kv", instance="a"}', values: '1x3000'}
      - {series: 'raft_kv_damaged_files{job="etcd-raft-kv", instance="a"}', values: '2x3000'}
      - {series: 'raft_kv_diverged_members{job="etcd-raft-kv", instance="a"}', values: '1x3000'}
      - {series: 'raft_kv_state_not_comparable{job="etcd-raft-kv", instance="a"}', values: '1x3000'}
      - {series: 'raft_kv_clients_waiting{job="etcd-raft-kv", instance="a"}', values: '5x3000'}
      - {series: 'raft_kv_clients_expiring{job="etcd-raft-kv", instance="a", credential="token"}', values: '1x3000'}
      - {series: 'raft_kv_clients_expiring{job="etcd-raft-kv", instance="b", credential="token"}', values: '1x3000'}
      - {series: 'raft_kv_security_setting{job="etcd-raft-kv", instance="a", setting="audit_log"}', values: '1x3000'}
      - {series: 'raft_kv_security_setting{job="etcd-raft-kv", instance="b", setting="audit_log"}', values: '0x3000'}
      # A single failure.
      - {series: 'raft_kv_task_failures_total{job="etcd-raft-kv", instance="a", task="files"}', values: '0x2951 1x48'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2960m
        exp_samples:
          - {labels: '{alertname="RaftKvNoLeader"}', value: 1}
          - {labels: '{alertname="RaftKvMemberDown"}', value: 1}
          - {labels: '{alertname="RaftKvVoterMissing"}', value: 1}
          - {labels: '{alertname="RaftKvVoterLinkBroken"}', value: 1}
          - {labels: '{alertname="RaftKvUnstableLeader"}', value: 1}
          - {labels: '{alertname="RaftKvSlowDisk"}', value: 1}
          - {labels: '{alertname="RaftKvSlowMember"}', value: 1}
          - {labels: '{alertname="RaftKvSlowNetwork"}', value: 1}
          - {labels: '{alertname="RaftKvDiskFullSoon"}', value: 2}
          - {labels: '{alertname="RaftKvDamageFound"}', value: 1}
          - {labels: '{alertname="RaftKvDamageNotRepaired"}', value: 1}
          - {labels: '{alertname="RaftKvMembersDiffer"}', value: 1}
          - {labels: '{alertname="RaftKvStateNotComparable"}', value: 1}
          - {labels: '{alertname="RaftKvDiskHangs"}', value: 1}
          - {labels: '{alertname="RaftKvTaskFailing"}', value: 3}
          - {labels: '{alertname="RaftKvCertificateExpires"}', value: 1}
          - {labels: '{alertname="RaftKvCertificatesFailed"}', value: 1}
          - {labels: '{alertname="RaftKvClientExpires"}', value: 1}
          - {labels: '{alertname="RaftKvSecuritySettingsDiffer"}', value: 1}
          - {labels: '{alertname="RaftKvStateFullSoon"}', value: 1}
          - {labels: '{alertname="RaftKvStateFull"}', value: 1}
          - {labels: '{alertname="RaftKvShareUsedSoon"}', value: 1}
          - {labels: '{alertname="RaftKvMemoryShareUsed"}', value: 1}
          - {labels: '{alertname="RaftKvTooManyClients"}', value: 1}
          - {labels: '{alertname="RaftKvNoBackup"}', value: 1}
