# Alerts for the job `octopii` of prometheus.yml. docs/status.md describes the metrics, docs/troubleshooting.md what to do.

groups:
  - name: octopii
    rules:
      # The other rules need a node that reports. `up` does not help here: on Kubernetes, it vanishes with the pods.
      - alert: OctopiiClusterDown
        expr: absent(octopii_has_leader{job="octopii"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No node of the cluster reports metrics.
          action: Run `octopii status`. Start the nodes; if they run, check that Prometheus scrapes them as the job octopii.
      - alert: OctopiiNoLeader
        expr: sum by (job) (octopii_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leader, so it accepts no writes.
          action: Run `octopii status`, and start the nodes that do not reply. A majority has to run.
      - alert: OctopiiHalted
        expr: octopii_halted == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has stopped applying commands."
          action: Run `octopii status`; the warning has the reason and the remedy. See docs/halted-node.md.
      - alert: OctopiiLeaderStalled
        # One series for the cluster, so that the minute does not begin again if the next leader is stalled too.
        expr: max by (job) (octopii_warning{warning="stalled"} and on (job, instance) octopii_is_leader == 1) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The leader's state machine does not return from a call, so all other calls wait.
          action: Run `octopii status`, which names the call. See "A command or a query does not return" in docs/troubleshooting.md.
      - alert: OctopiiClusterReplaced
        expr: count by (job) (count by (job, cluster_id) (last_over_time(octopii_cluster_info[1d]))) > 1
        labels: {severity: critical}
        annotations:
          summary: The nodes have belonged to more than one cluster within a day.
          action: Unless you have restored a backup, they have lost their data and created an empty cluster. Restore one.
      - alert: OctopiiNodeDown
        expr: up{job="octopii"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond. Of three nodes, no second one may fail."
          action: Start the node. If its host is lost, see "Replace a node" in docs/operations.md.
      - alert: OctopiiNodeSick
        # Every node reports it. The range bridges the moments in which a sick node has no work.
        expr: max by (job, member, waits_for) (max_over_time(octopii_member_sick[1m])) == 1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.member }} is sick: it waits for its {{ $labels.waits_for }} far longer than the others."
          action: Check its host, or restart it. See "A node is sick" in docs/troubleshooting.md.
      - alert: OctopiiOverloaded
        expr: max by (job) (max_over_time(octopii_warning{warning="overloaded"}[1m])) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Calls arrive faster than the state machine runs them, so they wait or are refused.
          action: Send fewer calls, or make them cheaper. See "Above the capacity" in docs/capacity.md.
      - alert: OctopiiWarning
        # Other rules cover the warnings that this one leaves out. `client-certificate` ends when its client leaves,
        # so the delay also keeps a short command from raising the alert.
        expr: octopii_warning{warning!~"sick|overloaded|disks|memory|store|jobs|limit-.*"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports a problem: {{ $labels.warning }}."
          action: Run `octopii status`; the warning has the remedy. For `client-certificate`, it lists the clients and their hosts.
      - alert: OctopiiArchiveBehind
        # A new leader counts from 0.
        expr: max by (job) (max_over_time(octopii_archive_age_seconds[3m])) > 60
        labels: {severity: critical}
        annotations:
          summary: The continuous backup is {{ $value | humanizeDuration }} behind.
          action: Run `octopii status`; the leader's warning has the cause. See docs/backups.md.
      - alert: OctopiiLeaderHasNoArchive
        expr: (octopii_is_leader == 1 unless octopii_archive_age_seconds) and on (job) octopii_archive_age_seconds
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} leads without the archive that other nodes have, so nothing is backed up."
          action: Give all nodes the same --archive.
      - alert: OctopiiRefusesWrites
        expr: max by (job, warning) (octopii_warning{warning=~"disks|memory"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster refuses writes that add data, for lack of room: {{ $labels.warning }}."
          action: Delete data, or give the nodes that `octopii status` names more memory or disk space.
      - alert: OctopiiLimitNearlyReached
        expr: octopii_limit_used / octopii_limit_max > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of the limit {{ $labels.limit }}."
          action: Run `octopii status`; the warning has the remedy. docs/reference.md lists the limits.
      - alert: OctopiiPeerLags
        expr: octopii_peer_lag_entries > 50000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} lags {{ $value }} log entries behind."
          action: Check its disk, its processor and its network.
      - alert: OctopiiManyElections
        expr: increase(octopii_leader_changes_total[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value }} leaders in 15 minutes."
          action: The log output has the reason of each election. Overloaded hosts and slow disks are the usual causes.
      - alert: OctopiiSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(octopii_sync_duration_seconds_bucket[10m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: one of 100 syncs of the log takes longer than 250 ms."
          action: Give the log a disk of its own.
      # Every node reports the jobs of the whole cluster. The leader's numbers are the newest.
      - alert: OctopiiJobsWithoutWorker
        expr: max by (job, queue) (octopii_job_tasks_without_worker and on (job, instance) octopii_is_leader == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Jobs wait in the queue {{ $labels.queue }}, but no worker has their task with their parameters."
          action: >-
            Run `octopii job status`, which names the task. If it has no worker, start one. If it has, the worker's log
            names a parameter or field that it does not know: deploy a worker that accepts it. Or cancel the jobs.
      - alert: OctopiiJobsWait
        expr: max by (job, queue) (octopii_job_oldest_age_seconds and on (job, instance) octopii_is_leader == 1) > 900
        labels: {severity: warning}
        annotations:
          summary: "A job in the queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}."
          action: Run `octopii job status`. Resume a paused queue, raise the limits of its tasks, or start more workers.
      - alert: OctopiiJobsFail
        expr: >-
          max by (job, queue) (increase(octopii_jobs_failed_total[15m]) and on (job, instance) octopii_is_leader == 1) > 0
        labels: {severity: warning}
        annotations:
          summary: "Jobs in the queue {{ $labels.queue }} have failed for good."
          action: Run `octopii job list --state failed`, remove the cause, and run `octopii job retry`.
      - alert: OctopiiScheduleStopped
        expr: >-
          max by (job, task) (octopii_schedule_active and on (job, instance) octopii_is_leader == 1) == 0
          and max by (job, task) (max_over_time(octopii_schedule_active[1d])) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "No worker has the schedule of {{ $labels.task }}, so it makes no jobs."
          action: Start a worker for it. If you have removed the task, this alert ends within a day.
