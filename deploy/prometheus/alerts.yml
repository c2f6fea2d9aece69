# Alert rules for zk-server. Scrape each ensemble in its own job, whose name starts with
# "zookeeper". Durations are in milliseconds. After a change, run:
#
#     promtool test rules alerts.test.yml
groups:
  - name: zookeeper
    rules:
      - alert: ZooKeeperNoLeader
        expr: |
          count by (job) (up{job=~"zookeeper.*"})
          unless count by (job) (server_state{job=~"zookeeper.*", state=~"leader|standalone"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The ensemble has no leader and accepts no writes.

      - alert: ZooKeeperMemberDown
        expr: up{job=~"zookeeper.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The server cannot be scraped.

      - alert: ZooKeeperMemberWithoutLeader
        expr: max without (state) (server_state{job=~"zookeeper.*", state=~"looking|read-only"})
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The member is running, but has not joined a quorum.

      - alert: ZooKeeperNoRedundancy
        # Assumes majority quorums. Only the leader reports synced_followers.
        expr: |
          synced_followers{job=~"zookeeper.*"} <= floor(quorum_size{job=~"zookeeper.*"} / 2)
          and quorum_size{job=~"zookeeper.*"} > 2
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The ensemble loses its quorum if one more voter fails.

      - alert: ZooKeeperFrequentElections
        # `increase` extrapolates, so three elections yield a little more than 3.
        expr: increase(election_time_count{job=~"zookeeper.*"}[15m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: The member took part in more than 3 elections in 15 minutes.

      - alert: ZooKeeperFollowerLagging
        expr: slowest_follower_lag{job=~"zookeeper.*"} > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A follower is more than 1,000 transactions behind this leader.

      - alert: ZooKeeperSlowFsync
        expr: |
          rate(fsynctime_sum{job=~"zookeeper.*"}[5m])
          / rate(fsynctime_count{job=~"zookeeper.*"}[5m]) > 100
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: An fsync of the transaction log takes over 100 ms on average.

      - alert: ZooKeeperHighWriteLatency
        expr: max without (quantile) (updatelatency{job=~"zookeeper.*", quantile="0.99"}) > 500
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of write latency is over 500 ms.

      - alert: ZooKeeperHighReadLatency
        expr: max without (quantile) (readlatency{job=~"zookeeper.*", quantile="0.99"}) > 250
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of read latency is over 250 ms.

      - alert: ZooKeeperRequestBacklog
        expr: outstanding_requests{job=~"zookeeper.*"} > 500
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: More than 500 requests are waiting for a commit.

      - alert: ZooKeeperFileDescriptorsLow
        expr: |
          open_file_descriptor_count{job=~"zookeeper.*"}
          / max_file_descriptor_count{job=~"zookeeper.*"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The server uses over 80% of its file descriptors.

      - alert: ZooKeeperConnectionsRejected
        expr: rate(connection_rejected{job=~"zookeeper.*"}[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The server keeps rejecting connections; check maxClientCnxns.

      - alert: ZooKeeperAuthenticationFailures
        # `increase` extrapolates, which turns 10 failures into 12.5 with one scrape a minute.
        expr: >
          auth_failed_count{job=~"zookeeper.*"}
          - min_over_time(auth_failed_count{job=~"zookeeper.*"}[5m]) > 10
        labels: {severity: warning}
        annotations:
          summary: More than 10 client authentications failed in 5 minutes.

      - alert: ZooKeeperSnapshotFailed
        expr: increase(snapshot_error_count{job=~"zookeeper.*"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A snapshot failed; check the free space in dataDir.

      - alert: ZooKeeperStorageDamaged
        # Not an increase, which would miss damage found at startup. A restart clears it.
        expr: storage_damage_count{job=~"zookeeper.*"} > 0
        labels: {severity: warning}
        annotations:
          summary: A log, snapshot or metadata file was damaged; check the log and the disk.

      - alert: ZooKeeperDigestMismatch
        # Not an increase, which would miss a mismatch found at startup. A restart clears it.
        expr: digest_mismatches_count{job=~"zookeeper.*"} > 0
        labels: {severity: critical}
        annotations:
          summary: The tree has differed from the log or from the leader's tree.

  # For applications that enable the `metrics` feature of zk-recipes. Scrape all replicas of a
  # service in one job.
  - name: zk-recipes
    rules:
      - alert: ScheduledJobOverdue
        # A replica that is cut off has a stale status, so it does not count.
        expr: |
          max by (job, path) (
            zk_recipes_job_overdue_seconds unless on (job, instance) zk_client_connected == 0
          ) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A job is more than 10 minutes behind its schedule; run `zk explain` on its path.

      - alert: ScheduledJobFailing
        # A job that gives up on its periods stays on schedule.
        expr: |
          max by (job, path) (
            zk_recipes_job_failed_periods unless on (job, instance) zk_client_connected == 0
          ) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A job has given up on several periods in a row; run `zk explain` on its path.

      - alert: PartitionUnowned
        expr: |
          sum by (job, path) (zk_recipes_partitions_expected) > 0
          unless sum by (job, path) (zk_recipes_partitions_owned)
            >= sum by (job, path) (zk_recipes_partitions_expected + zk_recipes_partitions_failing)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A partition has no owner, or keeps failing; run `zk explain` on the group's path.

      - alert: PartitionMemberCrashLooping
        # Only the coordinator sets the gauge. The window bridges a change of coordinator.
        expr: max by (job, path) (max_over_time(zk_recipes_partition_crash_loops[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A member keeps crashing; run `zk explain` on the group's path to see its partitions.
