# Prometheus alerting rules. Add this file to `rule_files`. `runbook` is a path in the repository and in the installed package.
groups:
  - name: bus_kv
    rules:
      - alert: BusKvNoPrimary
        expr: max(bus_kv_shards_unserved) > 0 or absent(bus_kv_shards_unserved)
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Shards have no active primary or too few members, or no node can be scraped.
          action: "`bus-kv doctor` lists the affected groups. Start the nodes that are down."
          runbook: docs/how-to/troubleshoot.md#buskvnoprimary
      - alert: BusKvReplicaMissing
        expr: max(bus_kv_replicas_missing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Groups have fewer members than the replication factor requires.
          action: Start the node that is down, or a replacement.
          runbook: docs/how-to/troubleshoot.md#buskvreplicamissing
      - alert: BusKvClockOff
        expr: abs(bus_kv_clock_offset_seconds) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.bus_kv_process }} is off by {{ $value }} s."
          action: Fix its time synchronization. Until then, other nodes are preferred as primaries.
          runbook: docs/how-to/troubleshoot.md#buskvclockoff
      - alert: BusKvDiskFull
        expr: bus_kv_disk_stalled > 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.bus_kv_process }} cannot write its log or its state."
          action: Free up disk space. The node resumes automatically.
          runbook: docs/how-to/troubleshoot.md#buskvdiskfull
      - alert: BusKvDiskFaulty
        expr: bus_kv_disk_faulty > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.bus_kv_process }} hangs or is slow."
          action: Check the disk and the kernel's log. Primaries have moved to a faster disk, if there is one.
          runbook: docs/how-to/troubleshoot.md#buskvdiskfaulty
      - alert: BusKvAmnesia
        expr: bus_kv_disk_amnesia > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.bus_kv_process }} may have forgotten writes, and has no vote."
          action: Start the other members of its groups. Run bus-kv doctor.
          runbook: docs/how-to/troubleshoot.md#buskvamnesia
      - alert: BusKvNodeDamaged
        expr: max by (bus_kv_node) (bus_kv_node_damaged) > 0
        labels: {severity: warning}
        annotations:
          summary: "The files of {{ $labels.bus_kv_node }} are damaged."
          action: Run bus-kv doctor, which says whether its repair needs help. Check its disk and the kernel's log.
          runbook: docs/how-to/troubleshoot.md#buskvnodedamaged
      - alert: BusKvReplicasDiffer
        expr: max by (bus_kv_group) (bus_kv_scrub_disputed) > 0
        labels: {severity: critical}
        annotations:
          summary: "The replicas of group {{ $labels.bus_kv_group }} differ, and there is no majority."
          action: Write the keys that bus-kv scrub names, and scrub again. Until then, backups of the group are refused.
          runbook: docs/how-to/troubleshoot.md#buskvreplicasdiffer
      - alert: BusKvScrubOverdue
        expr: max by (bus_kv_group) (bus_kv_scrub_overdue) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.bus_kv_group }} has not been checked for three times scrub_interval_s."
          action: Run bus-kv scrub, which says what it waits for.
          runbook: docs/how-to/troubleshoot.md#buskvscruboverdue
      - alert: BusKvDiskFilling
        expr: bus_kv_disk_free_bytes < 5e9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.bus_kv_process }} has {{ $value | humanize1024 }}B of disk space left."
          action: Free up disk space, or keep a shorter operation log (--knob oplog_keep_mb).
          runbook: docs/how-to/troubleshoot.md#buskvdiskfilling
      - alert: BusKvReplicationLag
        expr: max by (bus_kv_group, bus_kv_replica) (bus_kv_replication_lag) > 10000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The replica of group {{ $labels.bus_kv_group }} on {{ $labels.bus_kv_replica }} lags by {{ $value }} positions."
          action: Check the disk and network of that node.
          runbook: docs/how-to/troubleshoot.md#buskvreplicationlag
      - alert: BusKvRefusedRequests
        expr: sum by (bus_kv_process, bus_kv_outcome) (rate(bus_kv_request_duration_seconds_count{bus_kv_outcome=~"OVERLOADED|SHARD_UNAVAILABLE|OUTCOME_UNKNOWN"}[5m])) > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.bus_kv_process }} fails {{ $value | humanize }} requests a second with {{ $labels.bus_kv_outcome }}."
          action: For OVERLOADED, reduce the load or add nodes. Otherwise see `bus-kv doctor`.
          runbook: docs/how-to/troubleshoot.md#buskvrefusedrequests
      - alert: BusKvQuotaExceeded
        expr: sum(rate(bus_kv_operation_duration_seconds_count{bus_kv_outcome="QUOTA_EXCEEDED"}[5m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A keyspace is above its quota and refuses writes.
          action: Run `bus-kv doctor`, which names it. Delete keys, or raise its quota_bytes.
          runbook: docs/how-to/troubleshoot.md#buskvquotaexceeded
      - alert: BusKvSlowCommits
        expr: histogram_quantile(0.99, sum by (le, bus_kv_process) (rate(bus_kv_log_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The p99 commit latency of {{ $labels.bus_kv_process }} is {{ $value | humanizeDuration }}."
          action: Check for other processes that use its disk. Quorum writes wait for a majority to commit.
          runbook: docs/how-to/troubleshoot.md#buskvslowcommits
      - alert: BusKvNoActiveCoordinator
        expr: (sum(bus_kv_coordinator_active) or vector(0)) < 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No coordinator is active, so failover does not work.
          action: Start a coordinator, and check that NATS JetStream has a leader.
          runbook: docs/how-to/troubleshoot.md#buskvnoactivecoordinator
      - alert: BusKvNoStandbyCoordinator
        expr: count(bus_kv_coordinator_active) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Only one coordinator is running.
          action: Start a second coordinator on another machine.
          runbook: docs/how-to/troubleshoot.md#buskvnostandbycoordinator
