# Unit tests for alerts.yml. In each test, "bad" must raise the alert and "good" must not.
rule_files: [alerts.yml]
tests:
  - name: ZooKeeperNoLeader
    interval: 1m
    input_series:
      - series: up{job="zookeeper-bad"}
        values: 1x20
      - series: server_state{job="zookeeper-bad", state="leader"}
        values: 1x10 stale
      - series: server_state{job="zookeeper-bad", state="looking"}
        values: _x11 1x9
      - series: up{job="zookeeper-good"}
        values: 1x20
      - series: server_state{job="zookeeper-good", state="leader"}
        values: 1x20
      - series: up{job="zookeeper-single"}
        values: 1x20
      - series: server_state{job="zookeeper-single", state="standalone"}
        values: 1x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperNoLeader
        exp_alerts:
          - exp_labels: {job: zookeeper-bad, severity: critical}
            exp_annotations:
              summary: The ensemble has no leader and accepts no writes.

  - name: ZooKeeperMemberDown
    interval: 1m
    input_series:
      - series: up{job="zookeeper", instance="bad"}
        values: 1 0x20
      - series: up{job="zookeeper", instance="good"}
        values: 1x10 0 1x10
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperMemberDown
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: The server cannot be scraped.

  - name: ZooKeeperMemberWithoutLeader
    interval: 1m
    input_series:
      - series: server_state{job="zookeeper", instance="bad", state="looking"}
        values: 1x13 stale
      - series: server_state{job="zookeeper", instance="bad", state="read-only"}
        values: _x14 1x6
      - series: server_state{job="zookeeper", instance="good", state="follower"}
        values: 1x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperMemberWithoutLeader
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: The member is running, but has not joined a quorum.

  - name: ZooKeeperNoRedundancy
    interval: 1m
    input_series:
      - series: synced_followers{job="zookeeper", instance="bad"}
        values: 2x20
      - series: quorum_size{job="zookeeper", instance="bad"}
        values: 5x20
      - series: synced_followers{job="zookeeper", instance="good"}
        values: 3x20
      - series: quorum_size{job="zookeeper", instance="good"}
        values: 5x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperNoRedundancy
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: critical}
            exp_annotations:
              summary: The ensemble loses its quorum if one more voter fails.

  - name: ZooKeeperFrequentElections
    interval: 25s
    input_series:
      - series: election_time_count{job="zookeeper", instance="bad"}
        values: 1x20 2 3 4 5x30
      - series: election_time_count{job="zookeeper", instance="good"}
        values: 1x20 2 3 4x30
    alert_rule_test:
      - eval_time: 16m
        alertname: ZooKeeperFrequentElections
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: The member took part in more than 3 elections in 15 minutes.

  - name: ZooKeeperFollowerLagging
    interval: 1m
    input_series:
      - series: slowest_follower_lag{job="zookeeper", instance="bad"}
        values: 5000x20
      - series: slowest_follower_lag{job="zookeeper", instance="good"}
        values: 5x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperFollowerLagging
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: A follower is more than 1,000 transactions behind this leader.

  - name: ZooKeeperSlowFsync
    interval: 1m
    input_series:
      - series: fsynctime_sum{job="zookeeper", instance="bad"}
        values: 0+2000x20
      - series: fsynctime_count{job="zookeeper", instance="bad"}
        values: 0+10x20
      - series: fsynctime_sum{job="zookeeper", instance="good"}
        values: 0+20x20
      - series: fsynctime_count{job="zookeeper", instance="good"}
        values: 0+10x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperSlowFsync
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: An fsync of the transaction log takes over 100 ms on average.

  - name: ZooKeeperHighWriteLatency
    interval: 1m
    input_series:
      - series: updatelatency{job="zookeeper", instance="bad", quantile="0.99"}
        values: 900x20
      - series: updatelatency{job="zookeeper", instance="good", quantile="0.99"}
        values: 20x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperHighWriteLatency
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: The 99th percentile of write latency is over 500 ms.

  - name: ZooKeeperHighReadLatency
    interval: 1m
    input_series:
      - series: readlatency{job="zookeeper", instance="bad", quantile="0.99"}
        values: 900x20
      - series: readlatency{job="zookeeper", instance="good", quantile="0.99"}
        values: 1x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperHighReadLatency
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: The 99th percentile of read latency is over 250 ms.

  - name: ZooKeeperRequestBacklog
    interval: 1m
    input_series:
      - series: outstanding_requests{job="zookeeper", instance="bad"}
        values: 900x20
      - series: outstanding_requests{job="zookeeper", instance="good"}
        values: 3x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperRequestBacklog
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: More than 500 requests are waiting for a commit.

  - name: ZooKeeperFileDescriptorsLow
    interval: 1m
    input_series:
      - series: open_file_descriptor_count{job="zookeeper", instance="bad"}
        values: 900x20
      - series: max_file_descriptor_count{job="zookeeper", instance="bad"}
        values: 1024x20
      - series: open_file_descriptor_count{job="zookeeper", instance="good"}
        values: 700x20
      - series: max_file_descriptor_count{job="zookeeper", instance="good"}
        values: 1024x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperFileDescriptorsLow
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: The server uses over 80% of its file descriptors.

  - name: ZooKeeperConnectionsRejected
    interval: 1m
    input_series:
      - series: connection_rejected{job="zookeeper", instance="bad"}
        values: 0+5x20
      - series: connection_rejected{job="zookeeper", instance="good"}
        values: 5x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperConnectionsRejected
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: The server keeps rejecting connections; check maxClientCnxns.

  - name: ZooKeeperAuthenticationFailures
    interval: 59s
    input_series:
      - series: auth_failed_count{job="zookeeper", instance="bad"}
        values: 5x12 16x5
      - series: auth_failed_count{job="zookeeper", instance="good"}
        values: 5x12 15x5
      - series: auth_failed_count{job="zookeeper", instance="good-after-restart"}
        values: 500x12 0 10x4
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperAuthenticationFailures
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: More than 10 client authentications failed in 5 minutes.

  - name: ZooKeeperSnapshotFailed
    interval: 1m
    input_series:
      - series: snapshot_error_count{job="zookeeper", instance="bad"}
        values: 0x5 1x15
      - series: snapshot_error_count{job="zookeeper", instance="good"}
        values: 0x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperSnapshotFailed
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: A snapshot failed; check the free space in dataDir.

  - name: ZooKeeperStorageDamaged
    interval: 1m
    input_series:
      - series: storage_damage_count{job="zookeeper", instance="bad"}
        values: 1x20
      - series: storage_damage_count{job="zookeeper", instance="good"}
        values: 0x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperStorageDamaged
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: warning}
            exp_annotations:
              summary: A log, snapshot or metadata file was damaged; check the log and the disk.

  - name: ZooKeeperDigestMismatch
    interval: 1m
    input_series:
      - series: digest_mismatches_count{job="zookeeper", instance="bad"}
        values: 1x20
      - series: digest_mismatches_count{job="zookeeper", instance="good"}
        values: 0x20
    alert_rule_test:
      - eval_time: 15m
        alertname: ZooKeeperDigestMismatch
        exp_alerts:
          - exp_labels: {job: zookeeper, instance: bad, severity: critical}
            exp_annotations:
              summary: The tree has differed from the log or from the leader's tree.

  - name: ScheduledJobOverdue
    interval: 1m
    input_series:
      - series: zk_recipes_job_overdue_seconds{job="app", instance="a", path="/bad"}
        values: 0+60x20
      - series: zk_recipes_job_overdue_seconds{job="app", instance="a", path="/good"}
        values: 0x10 60+60x9
      - series: zk_recipes_job_overdue_seconds{job="app", instance="cut-off", path="/good"}
        values: 0+60x20
      - series: zk_client_connected{job="app", instance="cut-off"}
        values: 0x20
    alert_rule_test:
      - eval_time: 20m
        alertname: ScheduledJobOverdue
        exp_alerts:
          - exp_labels: {job: app, path: /bad, severity: warning}
            exp_annotations:
              summary: A job is more than 10 minutes behind its schedule; run `zk explain` on its path.

  - name: ScheduledJobFailing
    interval: 1m
    input_series:
      - {series: 'zk_recipes_job_failed_periods{instance="a", path="/bad"}', values: 1x10 2x9}
      - {series: 'zk_recipes_job_failed_periods{instance="a", path="/failed-once"}', values: 1x20}
      - {series: 'zk_recipes_job_failed_periods{instance="a", path="/recovered"}', values: 5x18 0 0}
      - {series: 'zk_recipes_job_failed_periods{instance="cut-off", path="/recovered"}', values: 5x20}
      - {series: 'zk_client_connected{instance="cut-off"}', values: 0x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: ScheduledJobFailing
        exp_alerts:
          - exp_labels: {path: /bad, severity: warning}
            exp_annotations:
              summary: A job has given up on several periods in a row; run `zk explain` on its path.

  - name: PartitionUnowned
    interval: 1m
    input_series:
      - {series: 'zk_recipes_partitions_expected{instance="a", path="/bad"}', values: 8x20}
      - {series: 'zk_recipes_partitions_failing{instance="a", path="/bad"}', values: 0x20}
      - {series: 'zk_recipes_partitions_owned{instance="a", path="/bad"}', values: 7x20}
      - {series: 'zk_recipes_partitions_expected{instance="a", path="/bad-task"}', values: 8x20}
      - {series: 'zk_recipes_partitions_failing{instance="a", path="/bad-task"}', values: 1x20}
      - {series: 'zk_recipes_partitions_owned{instance="a", path="/bad-task"}', values: 8x20}
      - {series: 'zk_recipes_partitions_expected{instance="a", path="/good"}', values: 8x20}
      - {series: 'zk_recipes_partitions_failing{instance="a", path="/good"}', values: 0x20}
      - {series: 'zk_recipes_partitions_owned{instance="a", path="/good"}', values: 4x20}
      - {series: 'zk_recipes_partitions_owned{instance="b", path="/good"}', values: 4x17 0x2}
    alert_rule_test:
      - eval_time: 20m
        alertname: PartitionUnowned
        exp_alerts:
          - exp_labels: {path: /bad, severity: warning}
            exp_annotations: &unowned
              summary: A partition has no owner, or keeps failing; run `zk explain` on the group's path.
          - exp_labels: {path: /bad-task, severity: warning}
            exp_annotations: *unowned

  - name: PartitionMemberCrashLooping
    interval: 1m
    input_series:
      - {series: 'zk_recipes_partition_crash_loops{instance="a", path="/bad"}', values: 0x10 1x10}
      - {series: 'zk_recipes_partition_crash_loops{instance="a", path="/bad-coordinator"}', values: 1x17 0x2}
      - {series: 'zk_recipes_partition_crash_loops{instance="b", path="/bad-coordinator"}', values: 0x20}
      - {series: 'zk_recipes_partition_crash_loops{instance="a", path="/fixed"}', values: 1x10 0x10}
      - {series: 'zk_recipes_partition_crash_loops{instance="a", path="/good"}', values: 0x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: PartitionMemberCrashLooping
        exp_alerts:
          - exp_labels: {path: /bad, severity: warning}
            exp_annotations: &crashing
              summary: A member keeps crashing; run `zk explain` on the group's path to see its partitions.
          - exp_labels: {path: /bad-coordinator, severity: warning}
            exp_annotations: *crashing
