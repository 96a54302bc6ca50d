# promtool test rules: what wakes whom, and when.
rule_files: [../../deploy/alerts.yaml]
evaluation_interval: 10s

tests:
  - name: an election wakes nobody, and a lost majority does, with its runbook
    interval: 10s
    input_series:
      - {series: 'copycat_problem{instance="a", problem="no_leader"}', values: "0 0 1 1 0 0 1 1 1 1 1 1 0"}
      - {series: 'copycat_problem{instance="a", problem="low_space"}', values: "0x12"}
    alert_rule_test:
      - {eval_time: 40s, alertname: CopycatCannotWrite}
      - eval_time: 90s
        alertname: CopycatCannotWrite
        exp_alerts:
          - exp_labels: {severity: page, instance: a, problem: no_leader}
            exp_annotations:
              summary: "a: no_leader, and writes are refused or wait"
              runbook: docs/how-to/runbooks.md#no_leader
              runbook_url: http://a/runbooks/no_leader
      - {eval_time: 120s, alertname: CopycatCannotWrite}
      - {eval_time: 90s, alertname: CopycatProblem}

  - name: what can wait until morning is a ticket, also for problems that later releases know
    interval: 10s
    input_series:
      - {series: 'copycat_problem{instance="b", problem="slow_disk"}', values: "0 1 0"}
      - {series: 'copycat_problem{instance="b", problem="something_new"}', values: "0 0 1"}
    alert_rule_test:
      - eval_time: 10s
        alertname: CopycatProblem
        exp_alerts:
          - exp_labels: {severity: ticket, instance: b, problem: slow_disk}
            exp_annotations:
              summary: "b: slow_disk"
              runbook: docs/how-to/runbooks.md#slow_disk
              runbook_url: http://b/runbooks/slow_disk
      - eval_time: 20s
        alertname: CopycatProblem
        exp_alerts:
          - exp_labels: {severity: ticket, instance: b, problem: something_new}
            exp_annotations:
              summary: "b: something_new"
              runbook: docs/how-to/runbooks.md#something_new
              runbook_url: http://b/runbooks/something_new

  - name: links lead to the port that is scraped, also over TLS
    interval: 10s
    input_series:
      - {series: 'copycat_problem{instance="a", scheme="https", problem="no_spare"}', values: "1x15"}
      - {series: 'up{job="copycat", instance="a", scheme="https"}', values: "1x15"}
      - {series: 'up{job="copycat", instance="b", scheme="https"}', values: "0x15"}
    alert_rule_test:
      - eval_time: 10s
        alertname: CopycatProblem
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a, scheme: https, problem: no_spare}
            exp_annotations:
              summary: "a: no_spare"
              runbook: docs/how-to/runbooks.md#no_spare
              runbook_url: https://a/runbooks/no_spare
      - eval_time: 130s
        alertname: CopycatMemberDown
        exp_alerts:
          - exp_labels: {severity: ticket, job: copycat, instance: b, scheme: https}
            exp_annotations:
              summary: "b does not answer"
              runbook: docs/how-to/runbooks.md#no_spare
              runbook_url: https://a/runbooks/no_spare

  - name: one member away is a ticket after two minutes, two of three wake somebody after one
    interval: 10s
    input_series:
      - {series: 'up{job="copycat", instance="a"}', values: "1x30"}
      - {series: 'up{job="copycat", instance="b"}', values: "0x30"}
      - {series: 'up{job="copycat", instance="c"}', values: "1x14 0x15"}
      - {series: 'up{job="other", instance="d"}', values: "0x30"}
    alert_rule_test:
      - {eval_time: 110s, alertname: CopycatMemberDown}
      - eval_time: 120s
        alertname: CopycatMemberDown
        exp_alerts:
          - exp_labels: {severity: ticket, job: copycat, instance: b}
            exp_annotations:
              summary: b does not answer
              runbook: docs/how-to/runbooks.md#no_spare
              runbook_url: http://a/runbooks/no_spare
      - {eval_time: 140s, alertname: CopycatMajorityDown}
      - eval_time: 220s
        alertname: CopycatMajorityDown
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "2 members do not answer: delete nothing"
              runbook: docs/how-to/runbooks.md#no_leader
              runbook_url: http://a/runbooks/no_leader

  - name: half of the members are no majority
    interval: 10s
    input_series:
      - {series: 'up{job="copycat", instance="a"}', values: "1x30"}
      - {series: 'up{job="copycat", instance="b"}', values: "0x30"}
    alert_rule_test:
      - eval_time: 2m
        alertname: CopycatMajorityDown
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "1 members do not answer: delete nothing"
              runbook: docs/how-to/runbooks.md#no_leader
              runbook_url: http://a/runbooks/no_leader

  - name: one of three clusters dies, and wakes somebody once, with a runbook that another one serves
    interval: 10s
    input_series:
      - {series: 'up{job="copycat", cluster="one", instance="a1"}', values: "1x30"}
      - {series: 'up{job="copycat", cluster="one", instance="b1"}', values: "1x30"}
      - {series: 'up{job="copycat", cluster="one", instance="c1"}', values: "1x30"}
      - {series: 'up{job="copycat", cluster="two", instance="a2"}', values: "1x30"}
      - {series: 'up{job="copycat", cluster="two", instance="b2"}', values: "1x30"}
      - {series: 'up{job="copycat", cluster="two", instance="c2"}', values: "1x30"}
      - {series: 'up{job="copycat", cluster="three", instance="a3"}', values: "0x30"}
      - {series: 'up{job="copycat", cluster="three", instance="b3"}', values: "0x30"}
      - {series: 'up{job="copycat", cluster="three", instance="c3"}', values: "0x30"}
    alert_rule_test:
      - eval_time: 4m
        alertname: CopycatMajorityDown
        exp_alerts:
          - exp_labels: {severity: page, cluster: three}
            exp_annotations:
              summary: "three: 3 members do not answer: delete nothing"
              runbook: docs/how-to/runbooks.md#no_leader
              runbook_url: http://a1/runbooks/no_leader
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", severity="page"})
        eval_time: 4m
        exp_samples: [{labels: "{}", value: 1}]

  - name: a job raises one alert for all members, and a member without a leader neither raises nor hides it
    interval: 10s
    input_series:
      - {series: 'up{job="copycat", instance="a"}', values: "1x12"}
      - {series: 'copycat_has_leader{instance="a"}', values: "1x12"}
      - {series: 'copycat_has_leader{instance="b"}', values: "0x12"}
      - {series: 'copycat_job_failing{instance="a", path="billing"}', values: "1x8 0x3"}
      - {series: 'copycat_job_failing{instance="b", path="billing"}', values: "0x8 1x3"}
      - {series: 'copycat_job_overdue_seconds{instance="a", path=""}', values: "280+10x12"}
      - {series: 'copycat_job_overdue_seconds{instance="b", path="billing"}', values: "900x12"}
    alert_rule_test:
      - {eval_time: 50s, alertname: CopycatJobFailing}
      - eval_time: 70s
        alertname: CopycatJobFailing
        exp_alerts:
          - exp_labels: {severity: ticket, path: billing}
            exp_annotations:
              summary: "billing is failing: see copycat jobs"
              runbook: docs/how-to/runbooks.md#a-job-is-overdue-or-failing
              runbook_url: http://a/runbooks/a-job-is-overdue-or-failing
      - {eval_time: 100s, alertname: CopycatJobFailing}
      - {eval_time: 70s, alertname: CopycatJobOverdue}
      - eval_time: 100s
        alertname: CopycatJobOverdue
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: "a periodic job is overdue by 6m 20s"
              runbook: docs/how-to/runbooks.md#a-job-is-overdue-or-failing
              runbook_url: http://a/runbooks/a-job-is-overdue-or-failing
