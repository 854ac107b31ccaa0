# Alert rules for Prometheus. docs/reference/metrics.md describes the metrics.
#
# The rules select the job `etcd-raft-kv`. Rules written for etcd select every job whose name
# contains `etcd`, so they apply to this job too.
groups:
  - name: raft-kv
    rules:
      - alert: RaftKvNoLeader
        expr: raft_kv_has_leader{job="etcd-raft-kv"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          description: "Start the nodes that are down, which `raft-cli status` lists. To elect a leader, a quorum of voters must be running and able to reach each other."

      - alert: RaftKvMemberDown
        expr: up{job="etcd-raft-kv"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or unreachable"
          description: "The cluster now tolerates fewer failures. Start the node, or replace it with `raft-cli member add`."

      - alert: RaftKvVoterMissing
        # Unlike `up`, this also notices a voter whose target has left the service discovery.
        expr: raft_kv_failure_tolerance{job="etcd-raft-kv"} < floor((raft_kv_voters{job="etcd-raft-kv"} - 1) / 2)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a voter of {{ $labels.instance }} is down, behind or cut off; {{ $value }} more may fail before writes stop"
          description: "`raft-cli health --all` names the voter or the link. Repair or replace it, and stop no other node meanwhile."

      - alert: RaftKvVoterLinkBroken
        expr: raft_kv_voter_link_broken{job="etcd-raft-kv"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "node {{ $labels.member }} and node {{ $labels.peer }} have no usable link"
          description: "Writes may stop when the leader does. The link is broken, too slow, or loses large packets; `raft-cli status` says which. Stop no node meanwhile."

      - alert: RaftKvUnstableLeader
        expr: increase(raft_kv_leader_changes_total{job="etcd-raft-kv"}[15m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value | humanize }} leader changes in 15 minutes"
          description: "Slow disks, slow networks and overloaded machines cause elections. Raise --election-timeout if they cannot be improved."

      - alert: RaftKvSlowDisk
        expr: histogram_quantile(0.99, rate(raft_kv_log_sync_seconds_bucket{job="etcd-raft-kv"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the p99 log fsync latency of {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "Every write waits for the disks of a quorum. Move the data directory to a faster disk."

      - alert: RaftKvSlowMember
        expr: raft_kv_slow_member_seconds{job="etcd-raft-kv"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "node {{ $labels.member }} waits for its {{ $labels.cause }} much longer than most members"
          description: "If another node fails, all writes wait for this one. Give it a faster disk, or more CPU time."

      - alert: RaftKvSlowNetwork
        expr: histogram_quantile(0.99, rate(raft_kv_peer_round_trip_seconds_bucket{job="etcd-raft-kv"}[5m])) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the p99 round-trip time from {{ $labels.instance }} to node {{ $labels.To }} is {{ $value | humanizeDuration }}"
          description: "The network between the two nodes is slow, or the node is overloaded."

      - alert: RaftKvDiskFullSoon
        # A node needs room for the next segment of its log and for the next snapshot.
        expr: |
          raft_kv_disk_bytes{job="etcd-raft-kv"} > 0.95 * raft_kv_disk_limit_bytes{job="etcd-raft-kv"}
            or raft_kv_disk_limit_bytes{job="etcd-raft-kv"} - raft_kv_disk_bytes{job="etcd-raft-kv"} < 256 * 2^20
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.instance }} is almost full"
          description: "A node whose disk is full rejects writes. Free some disk space, but never delete files in the data directory."

      - alert: RaftKvCertificateExpires
        # Without TLS, the metrics are 0.
        expr: >-
          raft_kv_certificate_expiry_seconds{job="etcd-raft-kv"} - time()
          and (raft_kv_certificate_renewal_deadline_seconds{job="etcd-raft-kv"} > 0) < time()
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Once it expires, no peer or client can connect to the node. Renew the certificate with `raft-cli certs renew`."

      - alert: RaftKvCertificatesFailed
        expr: raft_kv_certificates_failed{job="etcd-raft-kv"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its new certificates"
          description: "The node keeps using its old certificates until they expire. `raft-cli status` says what is wrong with the files."

      - alert: RaftKvClientExpires
        expr: max by (job, cluster, credential) (raft_kv_clients_expiring{job="etcd-raft-kv"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the {{ $labels.credential }} of a client expires soon"
          description: "Once it expires, the client cannot connect. `raft-cli status` names the users."

      - alert: RaftKvSecuritySettingsDiffer
        # The settings also differ while an operator changes one node after the other.
        expr: >-
          min by (job, cluster, setting) (raft_kv_security_setting{job="etcd-raft-kv"})
          != max by (job, cluster, setting) (raft_kv_security_setting{job="etcd-raft-kv"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.setting }} differs between the nodes"
          description: "Who may connect, or what the audit log records, now depends on the node. `raft-cli status` names the nodes."

      - alert: RaftKvStateFullSoon
        expr: raft_kv_state_bytes{job="etcd-raft-kv"} > 0.8 * raft_kv_state_limit_bytes{job="etcd-raft-kv"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the data of {{ $labels.instance }} takes over 80 % of the storage quota (--state-max)"
          description: "At the limit, the leader rejects writes that add a key or make a value longer. Delete keys, or restart every node with a higher --state-max."

      - alert: RaftKvStateFull
        expr: raft_kv_state_bytes{job="etcd-raft-kv"} >= raft_kv_state_limit_bytes{job="etcd-raft-kv"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the data of {{ $labels.instance }} has reached the storage quota (--state-max)"
          description: "The leader rejects writes that add a key or make a value longer. Delete keys, or restart every node with a higher --state-max."

      - alert: RaftKvDamageFound
        expr: raft_kv_repaired{job="etcd-raft-kv"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has detected data corruption"
          description: "The node repairs corrupt files automatically. Its log describes the corruption, and raft_kv_repairs_total counts the repairs. Check the disk. When `raft-cli check --files` passes, restart the node to clear this alert."

      - alert: RaftKvDamageNotRepaired
        expr: raft_kv_damaged_files{job="etcd-raft-kv"} > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has not repaired a corrupt file"
          description: "`raft-cli status` names the file, and says what the repair needs. Do not restart the node before that."

      - alert: RaftKvMembersDiffer
        expr: raft_kv_diverged_members{job="etcd-raft-kv"} > 0
        labels: {severity: critical}
        annotations:
          summary: "replica divergence between {{ $labels.instance }} and another member"
          description: "`raft-cli status` names the members and the log entries. Keep all data directories, and follow 'Replica divergence' in docs/operations/troubleshooting.md."

      - alert: RaftKvStateNotComparable
        # The value may be 0 during each new attempt, and is 1 during a rolling upgrade.
        expr: max_over_time(raft_kv_state_not_comparable{job="etcd-raft-kv"}[5m]) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot compare its state with other members"
          description: "Replica divergence would go unnoticed. `raft-cli check` says why."

      - alert: RaftKvDiskHangs
        expr: raft_kv_disk_hanging_seconds{job="etcd-raft-kv"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "a disk operation of {{ $labels.instance }} has been stalled for {{ $value | humanizeDuration }}"
          description: "`raft-cli status` names the file. Check the disk, or replace the node."

      - alert: RaftKvTaskFailing
        # A failure may be over before Prometheus looks. Only a snapshot for a follower may fail
        # now and then without a fault, as when the follower restarts.
        expr: >-
          raft_kv_task_failing{job="etcd-raft-kv"} == 1
          or increase(raft_kv_task_failures_total{job="etcd-raft-kv"}[15m]) >= 3
          or increase(raft_kv_task_failures_total{job="etcd-raft-kv", task!~"send|transfer"}[15m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the background task {{ $labels.task }} fails on {{ $labels.instance }}"
          description: "The Raft log may grow, a follower may stay behind, or audit records may be lost. `raft-cli status` and the node's log say why."

      - alert: RaftKvHistoryFullSoon
        expr: raft_kv_history_bytes{job="etcd-raft-kv"} > 0.8 * raft_kv_history_limit_bytes{job="etcd-raft-kv"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the history of {{ $labels.instance }} takes over 80 % of --history-max"
          description: "At the limit, the node discards the oldest revisions, and watches that need them fail. Run `raft-cli compact` more often, or restart the node with a higher --history-max."

      - alert: RaftKvShareUsedSoon
        expr: raft_kv_share_used_percent{job="etcd-raft-kv"} > 80
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a user has used over 80 % of its share of the storage quota on {{ $labels.instance }}"
          description: "At 100 %, the leader rejects this user's writes that add a key or make a value longer. `raft-cli user list` shows the data of each user, and `raft-cli user limit` sets another limit."

      - alert: RaftKvMemoryShareUsed
        expr: increase(raft_kv_budget_shortages_total{job="etcd-raft-kv"}[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a client of {{ $labels.instance }} keeps using up its share of the memory budget for {{ $labels.budget }}"
          description: "The client's requests are delayed or rejected. The node's log names the user."

      - alert: RaftKvTooManyClients
        expr: >-
          raft_kv_client_slots_used{job="etcd-raft-kv"} > 0.9 * raft_kv_client_slots_limit{job="etcd-raft-kv"}
          or raft_kv_clients_waiting{job="etcd-raft-kv"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is at or near its limit on client connections"
          description: "At the limit, holders keep their locks, but further clients must wait. Raise the limit on open files or the memory of every node. `raft-cli status` says if only one user is affected."

      - alert: RaftKvNoBackup
        # One backup from any node is enough. A restarted node reports 0, so older samples count too.
        # A cluster that is younger than two days has no samples with that offset, so it needs none yet.
        expr: >-
          time() - max by (job, cluster) (max_over_time(raft_kv_last_backup_seconds{job="etcd-raft-kv"}[2d])) > 2 * 86400
          and max by (job, cluster) (raft_kv_last_backup_seconds{job="etcd-raft-kv"} offset 2d) >= 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "no backup for two days"
          description: "Run `raft-cli snapshot save FILE`, and copy the file to another machine."
