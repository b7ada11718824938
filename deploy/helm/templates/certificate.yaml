{{- with .Values.tls.certManager }}
{{- if .enabled }}
# One certificate for all servers, with the names and usages that docs/operations/tls.md requires.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: raftlock
  {{- include "raftlock.metadata" (list $) }}
spec:
  secretName: {{ quote $.Values.tls.secretName }}
  issuerRef: {{ toJson .issuerRef }}
  duration: {{ .duration }}
  renewBefore: {{ .renewBefore }}
  commonName: raftlock
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - peer.{{ $.Values.clusterName }}.raftlock
    - raftlock
    - raftlock.{{ $.Release.Namespace }}
    - raftlock.{{ $.Release.Namespace }}.svc
    - raftlock.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
    - "*.raftlock-peers.{{ $.Release.Namespace }}.svc"
    - localhost
    {{- range .extraDnsNames }}
    - {{ quote . }}
    {{- end }}
  ipAddresses: [127.0.0.1]
{{- end }}
{{- end }}
