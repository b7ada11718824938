{{- if (.Values.gateway).enabled }}
{{- $gateway := .Values.gateway }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: raftlock-redis
  {{- include "raftlock.labels" . }}
spec:
  replicas: {{ $gateway.replicas }}
  selector:
    matchLabels: {app: raftlock-redis}
  template:
    metadata:
      {{- include "raftlock.podMetadata" (list . "raftlock-redis" dict) }}
    spec:
      {{- include "raftlock.podSpec" . }}
      {{- include "raftlock.serviceAccount" . }}
      {{- include "raftlock.nodeAffinity" . }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: raftlock-redis}
      {{- include "raftlock.podSecurityContext" (list . dict) }}
      containers:
        - name: gateway
          {{- include "raftlock.image" (list . "") }}
          args:
            - redis
            # On a non-loopback address, the gateway requires a password from every client.
            - --listen=[::]:6380
            - {{ if $gateway.insecure }}--insecure{{ else }}--listen-tls=/etc/raftlock/listen-tls{{ end }}
            - --tls=/etc/raftlock/ca
            - --endpoints={{ include "raftlock.clientEndpoints" . }}
            {{- range $gateway.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: redis, containerPort: 6380}
          # PING would need a password.
          readinessProbe:
            tcpSocket: {port: redis}
            periodSeconds: 2
          resources: {{ $gateway.resources | default dict | toJson }}
          {{- include "raftlock.containerSecurityContext" . }}
          volumeMounts:
            - {name: ca, mountPath: /etc/raftlock/ca, readOnly: true}
            {{- if not $gateway.insecure }}
            - {name: listen-tls, mountPath: /etc/raftlock/listen-tls, readOnly: true}
            {{- end }}
      volumes:
        # The gateway has no credentials of its own.
        - name: ca
          projected:
            sources:
              {{- include "raftlock.caSource" . }}
        {{- if not $gateway.insecure }}
        - name: listen-tls
          secret: {secretName: {{ $gateway.secretName | quote }}, defaultMode: 0440}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: raftlock-redis
  {{- include "raftlock.labels" . }}
  {{- with ($gateway.service).annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- include "raftlock.serviceSpec" ($gateway.service | default dict) }}
  selector: {app: raftlock-redis}
  # A gateway orders a client's retry after the command that timed out, but only if both reach that gateway.
  {{- $isBalanced := eq (($gateway.service).type | default "ClusterIP") "LoadBalancer" }}
  sessionAffinity: {{ ($gateway.service).sessionAffinity | default (ternary "None" "ClientIP" $isBalanced) }}
  ports:
    # A service mesh must pass the traffic through instead of parsing it as Redis.
    - {name: tcp-redis, port: 6380}
---
# Lets node drains evict only one gateway at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftlock-redis
  {{- include "raftlock.labels" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raftlock-redis}
{{- with .Values.networkPolicy.gatewayFrom }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftlock-redis
  {{- include "raftlock.labels" $ }}
spec:
  podSelector:
    matchLabels: {app: raftlock-redis}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 6380
      from: {{ toJson . }}
{{- end }}
{{- end }}
