# Prometheus rules. Members detect their own problems, and export them as copycat_problem. These rules set the severity.
# The scrape job must be named copycat. If it scrapes several clusters, give the targets of each cluster their own
# `cluster` label, or keep each cluster in its own Kubernetes namespace. If it scrapes --metrics over TLS,
# give the targets the label `scheme: https`, for the links to runbooks.
groups:
  - name: copycat
    rules:
      # A follower's low space stops no writes. A leader hands over within seconds if a majority has room. If too many
      # disks are full, the leader keeps reporting low_space.
      - alert: CopycatCannotWrite
        expr: >
          copycat_problem{problem=~"halted|no_leader|low_space|low_memory"} == 1
          unless (copycat_problem{problem="low_space"} and ignoring (problem, role) copycat_role{role="leader"} == 0)
        for: 30s # an election is over by then
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.problem }}, and writes are refused or wait"
          runbook: docs/how-to/runbooks.md#{{ $labels.problem }}
          runbook_url: '{{ or $labels.scheme "http" }}://{{ $labels.instance }}/runbooks/{{ $labels.problem }}'

      - alert: CopycatProblem
        expr: >
          copycat_problem{problem!~"halted|no_leader|low_space|low_memory"} == 1
          or (copycat_problem{problem="low_space"} == 1 and ignoring (problem, role) copycat_role{role="leader"} == 0)
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.problem }}"
          runbook: docs/how-to/runbooks.md#{{ $labels.problem }}
          runbook_url: '{{ or $labels.scheme "http" }}://{{ $labels.instance }}/runbooks/{{ $labels.problem }}'

      # If the memory fills within an hour, ten minutes remain. A limit of 0 means no limit.
      - alert: CopycatMemoryNearLimit
        expr: copycat_memory_bytes / (copycat_memory_limit_bytes > 0) > 0.8
        for: 2m # the peak of a snapshot is over by then
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit"
          runbook: docs/how-to/runbooks.md#low_memory
          runbook_url: '{{ or $labels.scheme "http" }}://{{ $labels.instance }}/runbooks/low_memory'

      # On a large disk, twice the reserve leaves little time, so the trend counts too. 0 means not measured.
      # The short trend ends before `for` has passed, so that one large copy raises no alert.
      - alert: CopycatDiskNearReserve
        expr: >
          copycat_disk_free_bytes > 0 and copycat_disk_needed_bytes > 0 and (
            copycat_disk_free_bytes < 2 * copycat_disk_needed_bytes
            or (
              predict_linear((copycat_disk_free_bytes > 0)[30m:1m], 3600) < copycat_disk_needed_bytes
              and predict_linear((copycat_disk_free_bytes > 0)[4m:1m], 3600) < copycat_disk_needed_bytes
            )
          )
        for: 5m # a snapshot has freed the older files by then
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is running out of disk space: {{ $value | humanize1024 }}B are free"
          runbook: docs/how-to/runbooks.md#low_space
          runbook_url: '{{ or $labels.scheme "http" }}://{{ $labels.instance }}/runbooks/low_space'

      # A member that differs keeps running, but results may have changed, and later repairs delete its saved states.
      - alert: CopycatStatesDiffer
        expr: copycat_problem{problem="states_differ"} == 1
        for: 15m # a deployment, or the next state check, has resolved an ordinary difference by then
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has computed other data than its leader: copy its .replaced files"
          runbook: docs/how-to/runbooks.md#states_differ
          runbook_url: '{{ or $labels.scheme "http" }}://{{ $labels.instance }}/runbooks/states_differ'

      - alert: CopycatMemberDown
        expr: up{job="copycat"} == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          runbook: docs/how-to/runbooks.md#no_spare
          # Any member that answers has the runbooks.
          runbook_url: '{{ with query "up{job=\"copycat\"} == 1" }}{{ $up := . | sortByLabel "instance" | first }}{{ or (label "scheme" $up) "http" }}://{{ label "instance" $up }}/runbooks/no_spare{{ end }}'

      - alert: CopycatMajorityDown
        expr: count by (namespace, cluster) (up{job="copycat"} == 0) >= count by (namespace, cluster) (up{job="copycat"}) / 2
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}{{ $value }} members do not answer: delete nothing"
          runbook: docs/how-to/runbooks.md#no_leader
          runbook_url: '{{ with query "up{job=\"copycat\"} == 1" }}{{ $up := . | sortByLabel "instance" | first }}{{ or (label "scheme" $up) "http" }}://{{ label "instance" $up }}/runbooks/no_leader{{ end }}'

      # Service discovery drops deleted pods, so `up == 0` misses them. Silence this alert for a day when you delete
      # a cluster.
      - alert: CopycatVanished
        expr: >
          count by (namespace, cluster) (max_over_time(up{job="copycat"}[1d]))
          unless count by (namespace, cluster) (up{job="copycat"})
          or (absent(up{job="copycat"}) unless on () count(max_over_time(up{job="copycat"}[1d])))
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}Prometheus finds no member to ask: delete nothing"
          runbook: docs/how-to/runbooks.md#no_leader
          runbook_url: '{{ with query "up{job=\"copycat\"} == 1" }}{{ $up := . | sortByLabel "instance" | first }}{{ or (label "scheme" $up) "http" }}://{{ label "instance" $up }}/runbooks/no_leader{{ end }}'

      # Certificates that were made on the same day expire on the same day, which stops the whole cluster.
      # A short-lived certificate always expires within 30 days, so its member decides whether the rotation is late.
      - alert: CopycatCertificateEnds
        expr: >
          min by (namespace, cluster) (
            copycat_certificate_end_timestamp_seconds > 0
            unless ignoring (problem) copycat_problem{problem="certificate_ends"} == 0
          ) - time() < 30 * 86400
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ with $labels.cluster }}{{ . }}: {{ end }}a certificate expires in {{ $value | humanizeDuration }}"
          runbook: docs/how-to/runbooks.md#certificate_ends
          runbook_url: '{{ with query "up{job=\"copycat\"} == 1" }}{{ $up := . | sortByLabel "instance" | first }}{{ or (label "scheme" $up) "http" }}://{{ label "instance" $up }}/runbooks/certificate_ends{{ end }}'

      # Every member reports every job. A member without a leader may have outdated records, so it is ignored.
      - alert: CopycatJobOverdue
        expr: min by (namespace, cluster, path) (copycat_job_overdue_seconds and ignoring (path) copycat_has_leader == 1) > 300
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: '{{ with $labels.cluster }}{{ . }}: {{ end }}{{ or $labels.path "a periodic job" }} is overdue by {{ $value | humanizeDuration }}'
          runbook: docs/how-to/runbooks.md#a-job-is-overdue-or-failing
          runbook_url: '{{ with query "up{job=\"copycat\"} == 1" }}{{ $up := . | sortByLabel "instance" | first }}{{ or (label "scheme" $up) "http" }}://{{ label "instance" $up }}/runbooks/a-job-is-overdue-or-failing{{ end }}'

      - alert: CopycatJobFailing
        expr: min by (namespace, cluster, path) (copycat_job_failing and ignoring (path) copycat_has_leader == 1) == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: '{{ with $labels.cluster }}{{ . }}: {{ end }}{{ or $labels.path "a periodic job" }} is failing: see copycat jobs'
          runbook: docs/how-to/runbooks.md#a-job-is-overdue-or-failing
          runbook_url: '{{ with query "up{job=\"copycat\"} == 1" }}{{ $up := . | sortByLabel "instance" | first }}{{ or (label "scheme" $up) "http" }}://{{ label "instance" $up }}/runbooks/a-job-is-overdue-or-failing{{ end }}'

      - alert: CopycatItemsSetAside
        expr: min by (namespace, cluster, path) (copycat_queue_items_set_aside and ignoring (path) copycat_has_leader == 1) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: '{{ with $labels.cluster }}{{ . }}: {{ end }}{{ or $labels.path "a queue" }} has set aside {{ $value }} of its items'
          runbook: docs/how-to/runbooks.md#items-are-set-aside
          runbook_url: '{{ with query "up{job=\"copycat\"} == 1" }}{{ $up := . | sortByLabel "instance" | first }}{{ or (label "scheme" $up) "http" }}://{{ label "instance" $up }}/runbooks/items-are-set-aside{{ end }}'
