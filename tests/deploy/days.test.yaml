# promtool test rules: what lasts for hours or days, such as targets that service discovery no longer finds.
rule_files: [../../deploy/alerts.yaml]
evaluation_interval: 10m

tests:
  - name: the targets of one cluster vanish, and wake somebody once for a day
    interval: 4m
    input_series:
      - {series: 'up{job="copycat", namespace="one", instance="a1"}', values: "1x400"}
      - {series: 'up{job="copycat", namespace="two", instance="a2"}', values: "1 1 1 _x400"}
    alert_rule_test:
      - eval_time: 40m
        alertname: CopycatVanished
        exp_alerts: &two
          - exp_labels: {severity: page, namespace: two}
            exp_annotations:
              summary: "Prometheus finds no member to ask: delete nothing"
              runbook: docs/how-to/runbooks.md#no_leader
              runbook_url: http://a1/runbooks/no_leader
      - {eval_time: 23h, alertname: CopycatVanished, exp_alerts: *two}
    promql_expr_test:
      - &once
        expr: count(ALERTS{alertstate="firing", severity="page"})
        eval_time: 40m
        exp_samples: [{labels: "{}", value: 1}]

  - name: all targets vanish, and somebody is woken until there are some again
    interval: 4m
    input_series:
      - {series: 'up{job="copycat", instance="a"}', values: "1 1 1 _x600"}
    promql_expr_test:
      - *once
      - {<<: *once, eval_time: 30h}

  - name: a certificate with an hour left wakes somebody only once its member reports that the rotation is late
    interval: 1m
    input_series:
      - {series: 'copycat_certificate_end_timestamp_seconds{instance="a"}', values: "3600x60"}
      - {series: 'copycat_problem{problem="certificate_ends", instance="a"}', values: "0x30 1x29"}
      - {series: 'copycat_problem{problem="no_leader", instance="a"}', values: "0x60"}
    promql_expr_test:
      - {expr: 'ALERTS{alertname="CopycatCertificateEnds"}', eval_time: 30m, exp_samples: []}
      - expr: count(ALERTS{alertname="CopycatCertificateEnds", alertstate="firing"})
        eval_time: 50m
        exp_samples: [{labels: "{}", value: 1}]

  - name: three certificates that end in twenty days wake somebody once, and none without TLS or with more time
    interval: 4m
    input_series:
      - {series: 'copycat_certificate_end_timestamp_seconds{cluster="one", instance="a"}', values: "1728000x30"}
      - {series: 'copycat_certificate_end_timestamp_seconds{cluster="one", instance="b"}', values: "1728000x30"}
      - {series: 'copycat_certificate_end_timestamp_seconds{cluster="one", instance="c"}', values: "1728000x30"}
      - {series: 'copycat_certificate_end_timestamp_seconds{cluster="two", instance="d"}', values: "17280000x30"}
      - {series: 'copycat_certificate_end_timestamp_seconds{cluster="three", instance="e"}', values: "0x30"}
      - {series: 'up{job="copycat", cluster="one", instance="a"}', values: "1x30"}
    alert_rule_test:
      - eval_time: 100m
        alertname: CopycatCertificateEnds
        exp_alerts:
          - exp_labels: {severity: page, cluster: one}
            exp_annotations:
              summary: "one: a certificate expires in 19d 22h 20m 0s"
              runbook: docs/how-to/runbooks.md#certificate_ends
              runbook_url: http://a/runbooks/certificate_ends
    promql_expr_test:
      - {<<: *once, eval_time: 100m}
