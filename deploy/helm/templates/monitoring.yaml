{{- $job := include "raftlock.job" . }}
{{- with .Values.monitoring.podMonitor }}
{{- if .enabled }}
---
# Selects pods instead of a Service's endpoints, so unready servers are scraped too.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: raftlock
  labels: {{ mergeOverwrite dict ($.Values.commonLabels | default dict) .labels | toJson }}
spec:
  selector:
    matchLabels: {app: raftlock}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      scheme: https
      interval: {{ .interval }}
      tlsConfig:
        # Prometheus connects to pod addresses, which are not in the certificate.
        serverName: raftlock.{{ $.Release.Namespace }}.svc
        ca:
          {{- with include "raftlock.caBundle" $ }}
          configMap: {{ . }}
          {{- else }}
          secret: {name: {{ quote $.Values.tls.secretName }}, key: ca.crt}
          {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
        # A pod keeps its name when it is replaced, but not its address.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- end }}
{{- with .Values.monitoring.alerts }}
{{- if .enabled }}
{{- /* Restricts every metric to this cluster's job. Otherwise each release would also alert for all the others. */}}
{{- $rules := include "raftlock.linkedFile" (list $ "alerts.yml") | fromYaml }}
{{- range required "files/alerts.yml must be a symbolic link to deploy/prometheus/alerts.yml, or a copy of it" $rules.groups }}
{{- range .rules }}
{{- $scoped := regexReplaceAll `\b(raftlock_\w+)` .expr (printf `${1}{job=%q}` $job) | replace "}{" ", " }}
{{- $_ := set . "expr" $scoped }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: raftlock
  labels: {{ mergeOverwrite dict ($.Values.commonLabels | default dict) .labels | toJson }}
spec:
  {{- toYaml $rules | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: raftlock-dashboard
  labels: {{ mergeOverwrite dict ($.Values.commonLabels | default dict) .labels | toJson }}
data:
  raftlock.json: {{ include "raftlock.linkedFile" (list $ "dashboard.json") | mustFromJson | toJson | quote }}
{{- end }}
{{- end }}
