# Unit tests for the alerts: promtool test rules tests/deploy/alerts.yaml
#
# Two nodes report each group. The group "slow" exceeds the threshold, and "fine" does not.
rule_files: [../../deploy/prometheus-rules.yaml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - {series: 'quipu_queue_length{instance="a",topic="t",group="slow"}', values: 6000x40}
      - {series: 'quipu_queue_length{instance="b",topic="t",group="slow"}', values: 6000x40}
      - {series: 'quipu_queue_length{instance="a",topic="t",group="fine"}', values: 20000x10 0x30}
      - {series: 'quipu_queue_age_seconds{instance="a",topic="t",group="slow"}', values: 0+15x40}
      - {series: 'quipu_queue_age_seconds{instance="a",topic="t",group="fine"}', values: 200x40}
      - {series: 'quipu_queue_age_seconds{instance="b",topic="t",group="fine"}', values: 200x40}
      - {series: 'quipu_messages_failed_total{instance="a",topic="t",group="slow"}', values: 0+2x40}
      - {series: 'quipu_messages_failed_total{instance="b",topic="t",group="slow"}', values: 0+2x40}
      - {series: 'quipu_messages_failed_total{instance="a",topic="t",group="fine"}', values: 900+1x40}
      - {series: 'quipu_dlq_length{instance="a",topic="t",group="slow"}', values: 0x40}
      - {series: 'quipu_dlq_length{instance="b",topic="t",group="slow"}', values: 1x40}
      - {series: 'quipu_dlq_length{instance="a",topic="t",group="fine"}', values: 3x10 0x30}
      - {series: 'quipu_queue_retention_ratio{instance="a",topic="t",group="slow"}', values: 0.9x40}
      - {series: 'quipu_queue_retention_ratio{instance="a",topic="t",group="fine"}', values: 0.5x40}
      - {series: 'quipu_queue_retention_ratio{instance="b",topic="t",group="fine"}', values: 0.5x40}
    alert_rule_test:
      - {alertname: QuipuBacklog, eval_time: 4m, exp_alerts: []}
      - alertname: QuipuBacklog
        eval_time: 8m
        exp_alerts:
          - exp_labels: &slow {severity: ticket, topic: t, group: slow}
            exp_annotations: {summary: "12000 records of t wait for slow: add consumers"}
      - {alertname: QuipuRecordsTooOld, eval_time: 4m, exp_alerts: []}
      - alertname: QuipuRecordsTooOld
        eval_time: 8m
        exp_alerts:
          - exp_labels: *slow
            exp_annotations: {summary: "slow is more than five minutes behind in t: check its consumers"}
      - alertname: QuipuDeliveriesFail
        eval_time: 8m
        exp_alerts:
          - exp_labels: *slow
            exp_annotations: {summary: "slow fails to process messages of t: check the log of its consumers"}
      - alertname: QuipuDeadLetters
        eval_time: 8m
        exp_alerts:
          - exp_labels: *slow
            exp_annotations: {summary: "the queue has dead letters: see `quipu dlq list t --group slow`"}
      - alertname: QuipuRecordsNearDeletion
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: page, topic: t, group: slow}
            exp_annotations: {summary: "retention will delete records of t that slow has not processed"}
  - interval: 1m
    input_series:
      - {series: 'up{job="quipu",instance="a"}', values: 1x5 stale}
      - {series: 'quipu_messages_dropped_total{instance="a",topic="t",group="slow"}', values: 0 0 1x3}
      - {series: 'quipu_messages_dropped_total{instance="a",topic="t",group="fine"}', values: 7x5}
    alert_rule_test:
      - {alertname: QuipuNoBrokers, eval_time: 5m, exp_alerts: []}
      - alertname: QuipuNoBrokers
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: page, job: quipu}
            exp_annotations: {summary: "Prometheus finds no broker: all are gone, or their job is not named quipu"}
      - alertname: QuipuMessagesDropped
        eval_time: 5m
        exp_alerts:
          - exp_labels: *slow
            exp_annotations: {summary: "slow has dropped messages of t: give it a dead-letter topic, or raise its length limit"}
