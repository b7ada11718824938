{{- if .Values.acl }}
# The pod template has no checksum of this file, because the servers reload it without a restart.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raftlock-acl
  {{- include "raftlock.metadata" (list .) }}
data:
  auth.toml: {{ toJson .Values.acl }}
{{- end }}
