# Alert rules for Prometheus: name this file under `rule_files`. docs/alerts.test.yml tries each rule:
# `promtool test rules docs/alerts.test.yml`. Thresholds are a beginning: set them as your service needs it.
groups:
  - name: loadbalancer
    rules:
      - alert: LoadBalancerDown
        expr: up{job="loadbalancer"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The load balancer {{ $labels.instance }} does not answer
      - alert: NoReplicaInRotation
        expr: lb_replicas{state="up"} == 0 and on (instance, service) lb_replicas_wanted > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No replica of {{ $labels.instance }} takes requests
          description: Requests wait, and get 503 after --queue-timeout. /lb/replicas has the reason of each replica.
      - alert: ReplicasMissing
        expr: lb_replicas{state="up"} < on (instance, service) group_left lb_replicas_wanted
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} replicas in rotation, fewer than it should"
      - alert: ReplicasDieOften
        expr: increase(lb_replacements_total[10m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | printf \"%.0f\" }} replicas of {{ $labels.instance }} were replaced in ten minutes"
      - alert: ManyErrors
        expr: >-
          sum by (instance) (rate(lb_requests_total{status=~"5.."}[5m]))
          / sum by (instance) (rate(lb_requests_total[5m])) > 0.05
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
          summary: "Requests to {{ $labels.instance }} wait for a replica all the time"
      - alert: RetriesDenied
        expr: rate(lb_retries_denied_total[5m]) > 0.1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "So many requests to {{ $labels.instance }} fail that they are not repeated any more"
      - alert: DeploymentFailed
        expr: increase(lb_deployments_total{state=~"rolled-back|failed"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A deployment on {{ $labels.instance }} is {{ $labels.state }}"
          description: loadbalancer deploy --status has the reason.
      - alert: EventLoopLags
        expr: >-
          histogram_quantile(0.99, sum by (instance, process, le) (rate(lb_event_loop_lag_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.process }} process of {{ $labels.instance }} has too little CPU"
      - alert: CertificateNotRenewed
        expr: max without (state) (lb_certificate_state{state=~"failing|ending"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate {{ $labels.certificate }} of {{ $labels.instance }} is not renewed"
          description: /lb/certificates has its end and the reason.
      - alert: NoValidCertificate
        expr: lb_certificate_state{state=~"expired|missing"}
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The certificate {{ $labels.certificate }} of {{ $labels.instance }} is {{ $labels.state }}"
