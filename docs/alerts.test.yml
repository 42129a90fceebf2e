# Tests each rule in alerts.yml: `promtool test rules docs/alerts.test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: all is well, so no alert fires
    interval: 15s
    input_series:
      - {series: 'up{job="loadbalancer", instance="a"}', values: '1x80'}
      - {series: 'lb_replicas{instance="a", state="up"}', values: '3x80'}
      - {series: 'lb_replicas_wanted{instance="a"}', values: '3x80'}
      - {series: 'lb_replacements_total{instance="a"}', values: '0x80'}
      - {series: 'lb_requests_by_class_total{instance="a", class="2xx"}', values: '0+100x80'}
      - {series: 'lb_requests_by_class_total{instance="a", class="5xx"}', values: '0+1x80'}
      - {series: 'lb_request_duration_seconds_bucket{instance="a", le="0.5"}', values: '0+100x80'}
      - {series: 'lb_request_duration_seconds_bucket{instance="a", le="+Inf"}', values: '0+100x80'}
      - {series: 'lb_requests_waiting{instance="a"}', values: '0 3 0 3 0x76'}
      - {series: 'lb_pause_left_seconds{instance="a"}', values: '0x80'}
      - {series: 'lb_retries_denied_total{instance="a"}', values: '0x80'}
      - {series: 'lb_deployments_total{instance="a", state="done"}', values: '0x40 1x40'}
      - {series: 'lb_event_loop_lag_seconds_bucket{instance="a", process="main", le="0.005"}', values: '0+150x80'}
      - {series: 'lb_event_loop_lag_seconds_bucket{instance="a", process="main", le="+Inf"}', values: '0+150x80'}
    alert_rule_test:
      - &nothing {eval_time: 20m, alertname: LoadBalancerDown, exp_alerts: []}
      - {<<: *nothing, alertname: NoReplicaInRotation}
      - {<<: *nothing, alertname: ReplicasMissing}
      - {<<: *nothing, alertname: ReplicasDieOften}
      - {<<: *nothing, alertname: ManyErrors}
      - {<<: *nothing, alertname: SlowAnswers}
      - {<<: *nothing, alertname: RequestsWait}
      - {<<: *nothing, alertname: RetriesDenied}
      - {<<: *nothing, alertname: DeploymentFailed}
      - {<<: *nothing, alertname: EventLoopLags}
  - name: the load balancer is away
    interval: 15s
    input_series:
      - {series: 'up{job="loadbalancer", instance="a"}', values: '1x4 0x20'}
    alert_rule_test:
      - eval_time: 4m
        alertname: LoadBalancerDown
        exp_alerts:
          - exp_labels: {severity: critical, job: loadbalancer, instance: a}
            exp_annotations: {summary: The load balancer a is unreachable}
  - name: a deployment has failed before the first scrape
    interval: 1m
    input_series:
      - {series: 'up{job="loadbalancer", instance="a"}', values: '0x19 1x30'}
      - {series: 'lb_deployments_total{job="loadbalancer", instance="a", state="failed"}', values: '_x20 1x30'}
    alert_rule_test:
      - {eval_time: 25m, alertname: DeploymentFailed, exp_alerts: []}
      - {eval_time: 45m, alertname: DeploymentFailed, exp_alerts: []}
  - name: the service sleeps, so nothing is missing
    interval: 15s
    input_series:
      - {series: 'lb_replicas{instance="a", state="up"}', values: '0x40'}
      - {series: 'lb_replicas_wanted{instance="a"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 8m, alertname: NoReplicaInRotation, exp_alerts: []}
      - {eval_time: 8m, alertname: ReplicasMissing, exp_alerts: []}
  - name: replicas die, and none is left
    interval: 15s
    input_series:
      - {series: 'lb_replicas{instance="a", state="up"}', values: '3x10 0x30'}
      - {series: 'lb_replicas_wanted{instance="a"}', values: '3x40'}
      - {series: 'lb_replacements_total{instance="a"}', values: '0x10 1+1x30'}
    alert_rule_test:
      - eval_time: 8m
        alertname: NoReplicaInRotation
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, state: up}
            exp_annotations:
              summary: No replica of a is in rotation
              description: Requests are queued and get a 503 after --queue-timeout. See /lb/replicas for the cause.
      - eval_time: 8m
        alertname: ReplicasMissing
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, state: up}
            exp_annotations: {summary: "a has 0 replicas in rotation, fewer than desired"}
      - eval_time: 8m
        alertname: ReplicasDieOften
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: 22 replicas of a were replaced in ten minutes}
  - name: requests fail, are slow, and wait
    interval: 15s
    input_series:
      - {series: 'lb_requests_by_class_total{instance="a", class="2xx"}', values: '0+90x60'}
      - {series: 'lb_requests_by_class_total{instance="a", class="5xx"}', values: '0+10x60'}
      - {series: 'lb_request_duration_seconds_bucket{instance="a", le="1"}', values: '0+90x60'}
      - {series: 'lb_request_duration_seconds_bucket{instance="a", le="3"}', values: '0+100x60'}
      - {series: 'lb_request_duration_seconds_bucket{instance="a", le="+Inf"}', values: '0+100x60'}
      - {series: 'lb_requests_waiting{instance="a"}', values: '5x60'}
      - {series: 'lb_pause_left_seconds{instance="a"}', values: '0x60'}
      - {series: 'lb_retries_denied_total{instance="a"}', values: '0+30x60'}
    alert_rule_test:
      - eval_time: 14m
        alertname: ManyErrors
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: 10% of the requests to a fail}
      - eval_time: 14m
        alertname: SlowAnswers
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: One in a hundred requests to a takes 2.8s or more}
      - eval_time: 14m
        alertname: RequestsWait
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: Requests to a are continuously queued}
      - eval_time: 14m
        alertname: RetriesDenied
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: So many requests to a fail that the retry budget is exhausted}
  - name: requests wait in a pause that was asked for
    interval: 15s
    input_series:
      - {series: 'lb_requests_waiting{instance="a"}', values: '5x60'}
      - {series: 'lb_pause_left_seconds{instance="a"}', values: '900-15x60'}
    alert_rule_test:
      - {eval_time: 10m, alertname: RequestsWait, exp_alerts: []}
  - name: a deployment is rolled back, and a proxy process is short of CPU time
    interval: 15s
    input_series:
      - {series: 'lb_deployments_total{instance="a", state="rolled-back"}', values: '0x20 1x40'}
      - {series: 'lb_event_loop_lag_seconds_bucket{instance="a", process="worker", le="0.1"}', values: '0+100x60'}
      - {series: 'lb_event_loop_lag_seconds_bucket{instance="a", process="worker", le="0.25"}', values: '0+150x60'}
      - {series: 'lb_event_loop_lag_seconds_bucket{instance="a", process="worker", le="+Inf"}', values: '0+150x60'}
    alert_rule_test:
      - eval_time: 10m
        alertname: DeploymentFailed
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, state: rolled-back}
            exp_annotations:
              summary: A deployment on a is rolled-back
              description: Run loadbalancer deploy --status to see the cause.
      - eval_time: 10m
        alertname: EventLoopLags
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, process: worker}
            exp_annotations: {summary: The worker process of a is short of CPU time}
  - name: one certificate is not renewed, and another has expired
    interval: 1m
    input_series:
      - {series: 'lb_certificate_state{instance="a", certificate="shop.example", state="failing"}', values: '1x40'}
      - {series: 'lb_certificate_state{instance="a", certificate="shop.example", state="ending"}', values: '_x40 1x40'}
      - {series: 'lb_certificate_state{instance="a", certificate="blog.example", state="expired"}', values: '1x80'}
      - {series: 'lb_certificate_state{instance="a", certificate="docs.example", state="valid"}', values: '1x80'}
    alert_rule_test:
      - {eval_time: 30m, alertname: CertificateNotRenewed, exp_alerts: []}
      - eval_time: 70m
        alertname: CertificateNotRenewed
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, certificate: shop.example}
            exp_annotations:
              summary: The certificate shop.example of a is not being renewed
              description: See /lb/certificates for its expiry date and the cause.
      - eval_time: 5m
        alertname: NoValidCertificate
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, certificate: blog.example, state: expired}
            exp_annotations: {summary: The certificate blog.example of a is expired}
  - name: a service that sleeps is not compared with another one
    interval: 15s
    input_series:
      - {series: 'lb_replicas{instance="a", service="shop", state="up"}', values: '3x60'}
      - {series: 'lb_replicas_wanted{instance="a", service="shop"}', values: '3x60'}
      - {series: 'lb_replicas{instance="a", service="blog", state="up"}', values: '0x60'}
      - {series: 'lb_replicas_wanted{instance="a", service="blog"}', values: '0x60'}
    alert_rule_test:
      - {eval_time: 10m, alertname: NoReplicaInRotation, exp_alerts: []}
      - {eval_time: 10m, alertname: ReplicasMissing, exp_alerts: []}
