# Prometheus alerting rules. List this file under `rule_files`, and adjust the thresholds to your service.
# Test the rules with `promtool test rules docs/alerts.test.yml`.
groups:
  - name: loadbalancer
    rules:
      - alert: LoadBalancerDown
        expr: up{job="loadbalancer"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The load balancer {{ $labels.instance }} is unreachable
      - alert: NoReplicaInRotation
        expr: lb_replicas{state="up"} == 0 and on (instance, service) lb_replicas_wanted > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No replica of {{ $labels.instance }} is in rotation
          description: Requests are queued and get a 503 after --queue-timeout. See /lb/replicas for the cause.
      - alert: ReplicasMissing
        expr: lb_replicas{state="up"} < on (instance, service) group_left lb_replicas_wanted
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} replicas in rotation, fewer than desired"
      - alert: ReplicasDieOften
        expr: increase(lb_replacements_total[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | printf \"%.0f\" }} replicas of {{ $labels.instance }} were replaced in ten minutes"
      - alert: ManyErrors
        expr: >-
          sum by (instance) (rate(lb_requests_by_class_total{class="5xx"}[5m]))
          / sum by (instance) (rate(lb_requests_by_class_total[5m])) > 0.05
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
      - alert: SlowAnswers
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(lb_request_duration_seconds_bucket[5m]))) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred requests to {{ $labels.instance }} takes {{ $value | humanizeDuration }} or more"
      - alert: RequestsWait
        expr: min_over_time(lb_requests_waiting[1m]) > 0 and on (instance, service) lb_pause_left_seconds == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Requests to {{ $labels.instance }} are continuously queued"
      - alert: RetriesDenied
        expr: rate(lb_retries_denied_total[5m]) > 0.1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "So many requests to {{ $labels.instance }} fail that the retry budget is exhausted"
      - alert: DeploymentFailed
        # The first deployment of a new service may fail between two scrapes, and its series then starts at 1.
        expr: >-
          increase(lb_deployments_total{state=~"rolled-back|failed"}[15m]) > 0
          or (
            lb_deployments_total{state=~"rolled-back|failed"} > 0
            unless lb_deployments_total offset 15m
            and on (job, instance) up offset 15m == 1
          )
        labels: {severity: warning}
        annotations:
          summary: "A deployment on {{ $labels.instance }} is {{ $labels.state }}"
          description: Run loadbalancer deploy --status to see the cause.
      - alert: EventLoopLags
        expr: >-
          histogram_quantile(0.99, sum by (instance, process, le) (rate(lb_event_loop_lag_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.process }} process of {{ $labels.instance }} is short of CPU time"
      - alert: CertificateNotRenewed
        expr: max without (state) (lb_certificate_state{state=~"failing|ending"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.certificate }} of {{ $labels.instance }} is not being renewed"
          description: See /lb/certificates for its expiry date and the cause.
      - alert: NoValidCertificate
        expr: lb_certificate_state{state=~"expired|missing"}
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The certificate {{ $labels.certificate }} of {{ $labels.instance }} is {{ $labels.state }}"
