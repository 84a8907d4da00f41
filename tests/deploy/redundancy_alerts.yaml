# Unit tests for the alerts on redundancy: promtool test rules tests/deploy/redundancy_alerts.yaml
rule_files: [../../deploy/prometheus-rules.yaml]
evaluation_interval: 1m
tests:
  - name: a single node
    interval: 1m
    input_series:
      - &a {series: 'up{job="quipu",instance="a"}', values: 1x480}
      - {series: 'quipu_node_can_stop{instance="a"}', values: 0x480}
      - {series: 'quipu_cluster_survives_node_failure{instance="a"}', values: 0x480}
      - &needs_zone {series: 'quipu_cluster_survives_zone_failure{instance="a"}', values: 0x480}
      - {series: 'quipu_cluster_zones{instance="a"}', values: 1x480}
    alert_rule_test: &silent
      - {alertname: QuipuSurvivesNoFailure, eval_time: 8h, exp_alerts: []}
      - {alertname: QuipuSurvivesNoZoneFailure, eval_time: 8h, exp_alerts: []}
      - {alertname: QuipuNodeCannotStop, eval_time: 8h, exp_alerts: []}

  - name: three nodes in two zones
    interval: 1m
    input_series:
      - *a
      - &b {series: 'up{job="quipu",instance="b"}', values: 1x480}
      - &c {series: 'up{job="quipu",instance="c"}', values: 1x480}
      - {series: 'quipu_node_can_stop{instance="a"}', values: 1x480}
      - &survives_node {series: 'quipu_cluster_survives_node_failure{instance="a"}', values: 1x480}
      - *needs_zone
      - {series: 'quipu_cluster_zones{instance="a"}', values: 2x480}
    alert_rule_test: *silent

  - name: a majority is in one of three zones for two hours
    interval: 1m
    input_series:
      - *a
      - *b
      - *c
      - *survives_node
      - {series: 'quipu_cluster_survives_zone_failure{instance="a"}', values: 0x120 1x360}
      - &three_zones {series: 'quipu_cluster_zones{instance="a"}', values: 3x480}
    alert_rule_test:
      - {alertname: QuipuSurvivesNoZoneFailure, eval_time: 55m, exp_alerts: []}
      - alertname: QuipuSurvivesNoZoneFailure
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations: {summary: "the cluster depends on one of its zones: `quipu cluster status` says why"}
      - {alertname: QuipuSurvivesNoZoneFailure, eval_time: 125m, exp_alerts: []}

  - name: one of three nodes is down for seven hours
    interval: 1m
    input_series:
      - *a
      - *b
      - {series: 'up{job="quipu",instance="c"}', values: 0x420 1x60}
      - {series: 'quipu_node_can_stop{instance="a"}', values: 0x420 1x60}
      - {series: 'quipu_cluster_survives_node_failure{instance="a"}', values: 0x420 1x60}
      - {series: 'quipu_cluster_survives_zone_failure{instance="a"}', values: 0x420 1x60}
      - *three_zones
    alert_rule_test:
      - {alertname: QuipuSurvivesNoFailure, eval_time: 25m, exp_alerts: []}
      - alertname: QuipuSurvivesNoFailure
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations: {summary: "the cluster depends on one of its nodes: `quipu cluster status` says why"}
      - {alertname: QuipuSurvivesNoZoneFailure, eval_time: 5h, exp_alerts: []}
      - {alertname: QuipuNodeCannotStop, eval_time: 5h, exp_alerts: []}
      - alertname: QuipuNodeCannotStop
        eval_time: 365m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations: {summary: "a has not been safe to stop for six hours: pause upgrades of its machine"}
      - {alertname: QuipuSurvivesNoFailure, eval_time: 425m, exp_alerts: []}
      - {alertname: QuipuNodeCannotStop, eval_time: 425m, exp_alerts: []}
