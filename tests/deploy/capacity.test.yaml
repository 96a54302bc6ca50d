# promtool test rules: warnings of full memory, full disks, and items that are set aside.
rule_files: [../../deploy/alerts.yaml]
evaluation_interval: 1m

tests:
  - name: memory that fills over an hour raises an alert before the first refusal
    interval: 1m
    input_series:
      - {series: 'copycat_memory_bytes{instance="a"}', values: "0+10x60"}
      - {series: 'copycat_memory_limit_bytes{instance="a"}', values: "600x60"}
      - {series: 'copycat_memory_bytes{instance="unlimited"}', values: "0+10x60"}
      - {series: 'copycat_memory_limit_bytes{instance="unlimited"}', values: "0x60"}
      - {series: 'copycat_memory_bytes{instance="unmeasured"}', values: "0x60"}
      - {series: 'copycat_memory_limit_bytes{instance="unmeasured"}', values: "600x60"}
      - {series: 'copycat_memory_bytes{instance="peak"}', values: "300x49 590 590 300x8"}
      - {series: 'copycat_memory_limit_bytes{instance="peak"}', values: "600x60"}
    alert_rule_test:
      - {eval_time: 45m, alertname: CopycatMemoryNearLimit}
      - eval_time: 51m
        alertname: CopycatMemoryNearLimit
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "a uses 85% of its memory limit"
              runbook: docs/how-to/runbooks.md#low_memory
              runbook_url: http://a/runbooks/low_memory

  - name: a disk near its reserve raises an alert until it is enlarged
    interval: 1m
    input_series:
      - {series: 'copycat_disk_free_bytes{instance="a"}', values: "200x20 9000x9"}
      - {series: 'copycat_disk_needed_bytes{instance="a"}', values: "128x30"}
      - {series: 'copycat_disk_free_bytes{instance="roomy"}', values: "300x30"}
      - {series: 'copycat_disk_needed_bytes{instance="roomy"}', values: "128x30"}
      - {series: 'copycat_disk_free_bytes{instance="unmeasured"}', values: "0x30"}
      - {series: 'copycat_disk_needed_bytes{instance="unmeasured"}', values: "128x30"}
      - {series: 'copycat_disk_free_bytes{instance="restarted"}', values: "9000x9 0x4 9000x15"}
      - {series: 'copycat_disk_needed_bytes{instance="restarted"}', values: "128x30"}
      - {series: 'copycat_disk_free_bytes{instance="no-reserve"}', values: "900-30x29"}
      - {series: 'copycat_disk_needed_bytes{instance="no-reserve"}', values: "0x30"}
    alert_rule_test:
      - eval_time: 20m
        alertname: CopycatDiskNearReserve
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "a is running out of disk space: 200B are free"
              runbook: docs/how-to/runbooks.md#low_space
              runbook_url: http://a/runbooks/low_space
      - {eval_time: 22m, alertname: CopycatDiskNearReserve}

  - name: a large disk that fills over an hour raises an alert long before its reserve
    interval: 1m
    input_series:
      - {series: 'copycat_disk_free_bytes{instance="a"}', values: "61440x30 60416-1024x59"}
      - {series: 'copycat_disk_needed_bytes{instance="a"}', values: "128x90"}
      - {series: 'copycat_disk_free_bytes{instance="slow"}', values: "61440-10x90"}
      - {series: 'copycat_disk_needed_bytes{instance="slow"}', values: "128x90"}
    alert_rule_test:
      - {eval_time: 30m, alertname: CopycatDiskNearReserve}
      - eval_time: 60m
        alertname: CopycatDiskNearReserve
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "a is running out of disk space: 30kiB are free"
              runbook: docs/how-to/runbooks.md#low_space
              runbook_url: http://a/runbooks/low_space

  - name: low space is a page on the leader, and a ticket on a follower
    interval: 1m
    input_series:
      - {series: 'copycat_problem{instance="a", problem="low_space"}', values: "1x9"}
      - {series: 'copycat_role{instance="a", role="leader"}', values: "1x4 0x4"}
      - {series: 'copycat_role{instance="a", role="follower"}', values: "0x4 1x4"}
      - {series: 'copycat_problem{instance="b", problem="low_space"}', values: "0x9"}
      - {series: 'copycat_role{instance="b", role="leader"}', values: "0x4 1x4"}
    alert_rule_test:
      - eval_time: 3m
        alertname: CopycatCannotWrite
        exp_alerts:
          - exp_labels: {severity: page, instance: a, problem: low_space}
            exp_annotations:
              summary: "a: low_space, and writes are refused or wait"
              runbook: docs/how-to/runbooks.md#low_space
              runbook_url: http://a/runbooks/low_space
      - {eval_time: 3m, alertname: CopycatProblem}
      - {eval_time: 8m, alertname: CopycatCannotWrite}
      - eval_time: 8m
        alertname: CopycatProblem
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, problem: low_space}
            exp_annotations:
              summary: "a: low_space"
              runbook: docs/how-to/runbooks.md#low_space
              runbook_url: http://a/runbooks/low_space

  - name: a follower that can store no entries is only a ticket
    interval: 1m
    input_series:
      - {series: 'copycat_problem{instance="a", problem="low_space"}', values: "1x9"}
      - {series: 'copycat_role{instance="a", role="leader"}', values: "0x9"}
      - {series: 'copycat_disk_free_bytes{instance="a"}', values: "100x4 31x4"}
      - {series: 'copycat_disk_needed_bytes{instance="a"}', values: "128x9"}
    alert_rule_test:
      - {eval_time: 8m, alertname: CopycatCannotWrite}
      - eval_time: 8m
        alertname: CopycatProblem
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, problem: low_space}
            exp_annotations:
              summary: "a: low_space"
              runbook: docs/how-to/runbooks.md#low_space
              runbook_url: http://a/runbooks/low_space

  - name: items that are set aside raise one alert for each queue, and a member without a leader is ignored
    interval: 1m
    input_series:
      - {series: 'up{job="copycat", instance="a"}', values: "1x9"}
      - {series: 'copycat_queue_items_set_aside{instance="a", path="mail"}', values: "0 2x4 0x3"}
      - {series: 'copycat_has_leader{instance="a"}', values: "1x9"}
      - {series: 'copycat_queue_items_set_aside{instance="b", path="mail"}', values: "0 2x4 0x3"}
      - {series: 'copycat_has_leader{instance="b"}', values: "1x9"}
      - {series: 'copycat_queue_items_set_aside{instance="c", path="mail"}', values: "0x9"}
      - {series: 'copycat_has_leader{instance="c"}', values: "0x9"}
    alert_rule_test:
      - {eval_time: 0m, alertname: CopycatItemsSetAside}
      - eval_time: 3m
        alertname: CopycatItemsSetAside
        exp_alerts:
          - exp_labels: {severity: ticket, path: mail}
            exp_annotations:
              summary: "mail has set aside 2 of its items"
              runbook: docs/how-to/runbooks.md#items-are-set-aside
              runbook_url: http://a/runbooks/items-are-set-aside
      - {eval_time: 8m, alertname: CopycatItemsSetAside}

  - name: one large copy onto a roomy disk raises no alert
    interval: 1m
    input_series:
      - {series: 'copycat_disk_free_bytes{instance="a:8080"}', values: 20000x30 14000x30}
      - {series: 'copycat_disk_needed_bytes{instance="a:8080"}', values: 1000x61}
    alert_rule_test:
      - {eval_time: 37m, alertname: CopycatDiskNearReserve}
      - {eval_time: 45m, alertname: CopycatDiskNearReserve}
