{{- if (.Values.dashboard).enabled }}
# The dashboard listens on loopback only, so it has neither a Service nor probes. Each pod has its own access key, so there is one pod.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftlock-dashboard
  {{- include "raftlock.labels" . }}
spec:
  replicas: 1
  selector:
    matchLabels: {app: raftlock-dashboard}
  template:
    metadata:
      {{- include "raftlock.podMetadata" (list . "raftlock-dashboard" dict) }}
    spec:
      {{- include "raftlock.podSpec" . }}
      {{- include "raftlock.serviceAccount" . }}
      {{- include "raftlock.nodeAffinity" . }}
      {{- include "raftlock.podSecurityContext" (list . dict) }}
      containers:
        - name: dashboard
          {{- include "raftlock.image" (list . "") }}
          args:
            - dashboard
            - --page-port=29100
            - --id=dashboard
            - --tls=/etc/raftlock/tls
            - --endpoints={{ include "raftlock.endpoints" . }}
            {{- if .Values.dashboard.readOnly }}
            - --read-only
            {{- end }}
          resources: {{ .Values.dashboard.resources | default dict | toJson }}
          {{- include "raftlock.containerSecurityContext" . }}
          volumeMounts:
            - {name: tls, mountPath: /etc/raftlock/tls, readOnly: true}
      volumes:
        {{- include "raftlock.tlsVolume" (list . .Values.dashboard.secretName) }}
{{- end }}
