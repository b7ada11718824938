{{- /*
The StatefulSet controller stops a pod even while another is down, and ignores the disruption budget. These hooks are the only guard.

Helm replays the stored hook on a rollback, so its arguments depend on the values alone: they list the pods that this revision keeps.
An override applies to its own upgrade, not to a later rollback to it.
*/}}

{{- /* An umbrella chart can add the servers in an upgrade. Every namespace has kube-root-ca.crt, so it shows whether lookups work. */}}
{{- $isNew := false }}
{{- if and .Release.IsUpgrade (not (lookup "apps/v1" "StatefulSet" .Release.Namespace "raftlock")) }}
  {{- $isNew = not (empty (lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt")) }}
  {{- /* Pods outlive a StatefulSet that was deleted with --cascade=orphan. */}}
  {{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
    {{- if regexMatch "^raftlock-[0-9]+$" .metadata.name }}{{ $isNew = false }}{{ end }}
  {{- end }}
{{- end }}

{{- $hooks := dict "rollback" "pre-rollback" }}
{{- if and .Values.upgradeCheck.enabled (not $isNew) }}
  {{- $_ := set $hooks "upgrade" (ternary "pre-upgrade" "pre-upgrade,pre-install" (empty (include "raftlock.adopting" .))) }}
{{- end }}
{{- /* A single server has no quorum to keep. */}}
{{- $hasQuorum := gt (int .Values.replicas) 1 }}
{{- if not (or $hasQuorum .Values.acl) }}{{ $hooks = dict }}{{ end }}

{{- range $action, $events := $hooks }}
{{- with $ }}
{{- if .Values.acl }}
---
# A copy of the new ACL file, because Helm updates raftlock-acl only after the hook.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raftlock-{{ $action }}-check
  {{- include "raftlock.labels" . }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  auth.toml: {{ toJson .Values.acl }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: raftlock-{{ $action }}-check
  {{- include "raftlock.labels" . }}
  annotations:
    helm.sh/hook: {{ $events }}
    # A failed Job stays, for `kubectl logs job/raftlock-{{ $action }}-check`.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Allows for pulling the image, and ends before Helm's default timeout of five minutes.
  activeDeadlineSeconds: 240
  template:
    metadata:
      # Not `app: raftlock`, which the Services, the disruption budget and the servers' anti-affinity select.
      {{- include "raftlock.podMetadata" (list . "raftlock-upgrade-check" .Values.upgradeCheck) }}
    spec:
      {{- include "raftlock.podSpec" . }}
      {{- /* An account that the chart creates may not exist yet. */}}
      {{- if not (.Values.serviceAccount).create }}{{ include "raftlock.serviceAccount" . }}{{ end }}
      {{- include "raftlock.nodeAffinity" . }}
      {{- include "raftlock.podSecurityContext" (list . dict) }}
      restartPolicy: Never
      containers:
        {{- if $hasQuorum }}
        - name: check
          {{- include "raftlock.checkContainer" . }}
          args:
            - health
            - --before-restart
            - --tls=/etc/raftlock/tls
            - --endpoints={{ include "raftlock.endpoints" . }}
            - >-
          {{- if eq $action "upgrade" }}
              --hint=Helm changed nothing. Fix this and retry. To proceed anyway, which can cost the quorum,
              add `--set upgradeCheck.enabled=false`.
          {{- else }}
              --hint=Nothing was rolled back. Upgrades will fail with `another operation (install/upgrade/rollback) is in progress` until you run
              `kubectl -n {{ .Release.Namespace }} delete secret -l owner=helm,name={{ .Release.Name }},status=pending-rollback`.
              Run that first. Then fix the problem, and run `helm -n {{ .Release.Namespace }} rollback {{ .Release.Name }} REVISION`,
              always with a revision from `helm history`. To proceed anyway, which can cost the quorum, add `--no-hooks`.
            # A failed rollout leaves this pod unready. The controller stops no other pod until this one is ready again.
            - --restart-first=raftlock-{{ sub (int .Values.replicas) 1 }}
          {{- end }}
          volumeMounts:
            - {name: tls, mountPath: /etc/raftlock/tls, readOnly: true}
        {{- end }}
        {{- if .Values.acl }}
        # Not an init container, whose log Helm would not print.
        - name: check-acl
          {{- include "raftlock.checkContainer" . }}
          args: [check, /etc/raftlock/acl/auth.toml]
          volumeMounts:
            - {name: acl, mountPath: /etc/raftlock/acl, readOnly: true}
        {{- end }}
      volumes:
        {{- include "raftlock.tlsVolume" (list . .Values.tls.secretName) }}
        {{- if .Values.acl }}
        - name: acl
          configMap: {name: raftlock-{{ $action }}-check}
        {{- end }}
{{- end }}
{{- end }}
