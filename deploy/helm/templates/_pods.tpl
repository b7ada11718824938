{{/* The parts that several pods share. Each is indented for its place in a workload's pod template. */}}

{{/* Takes the root context, the pod's `app` label, and a map whose podLabels and podAnnotations override those of all pods. */}}
{{- define "raftlock.podMetadata" -}}
{{- $values := (first .).Values }}
{{- $labels := dict }}
{{- range list $values.commonLabels $values.podLabels (last .).podLabels }}{{ $labels = mergeOverwrite $labels (. | default dict) }}{{ end }}
      labels:
        app: {{ index . 1 }}
        {{- with $labels }}{{ toYaml . | nindent 8 }}{{ end }}
{{- with mergeOverwrite dict ($values.podAnnotations | default dict) ((last .).podAnnotations | default dict) }}
      annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "raftlock.podSpec" -}}
{{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
      tolerations: {{ toJson . }}
{{- end }}
{{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
{{- end }}
      automountServiceAccountToken: false
{{- end }}

{{- define "raftlock.serviceAccount" -}}
{{- with .Values.serviceAccount }}
{{- if or .create .name }}
      serviceAccountName: {{ .name | default "raftlock" | quote }}
      # The API server fills in this deprecated alias. Unless Helm manages it too, it restores the account after a rollback removes it.
      serviceAccount: {{ .name | default "raftlock" | quote }}
{{- end }}
{{- end }}
{{- end }}

{{- define "raftlock.nodeAffinity" -}}
{{- with (.Values.affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
{{- end }}
{{- end }}

{{/*
Takes the root context and further defaults. The fsGroup is that of the image's user, which needs to write to the volume and read the
certificates.
*/}}
{{- define "raftlock.podSecurityContext" -}}
{{- $context := merge (dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault")) (last .) }}
{{- if not (first .).Values.openshift }}{{ $_ := set $context "fsGroup" 10001 }}{{ end }}
{{- range $field, $value := (first .).Values.podSecurityContext }}{{ $_ := set $context $field $value }}{{ end }}
      securityContext:
        {{- toYaml $context | nindent 8 }}
{{- end }}

{{/* Takes the root context and an image, or "" for the servers' image. As in Docker, a registry has a dot or a port, or is localhost. */}}
{{- define "raftlock.image" -}}
{{- $root := first . }}
{{- $image := last . | default (printf "%s:%s" $root.Values.image.repository ($root.Values.image.tag | default $root.Chart.AppVersion)) }}
{{- with ($root.Values.global).imageRegistry }}
{{- if not (regexMatch `^([^/]*[.:][^/]*|localhost)/` $image) }}{{ $image = printf "%s/%s" (trimSuffix "/" .) $image }}{{ end }}
{{- end }}
          image: {{ quote $image }}
{{- with $root.Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{- define "raftlock.containerSecurityContext" }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
{{- end }}

{{/* The source of ca.crt in a projected volume. It never includes the servers' key. */}}
{{- define "raftlock.caSource" -}}
{{- with include "raftlock.caBundle" . | fromYaml }}
              - configMap: {name: {{ quote .name }}, items: [{key: {{ quote .key }}, path: ca.crt}]}
{{- else }}
              - secret: {name: {{ quote .Values.tls.secretName }}, items: [{key: ca.crt, path: ca.crt}]}
{{- end }}
{{- end }}

{{/* The volume `tls`: a certificate directory with the trusted CAs. Takes the root context and the Secret with the certificate. */}}
{{- define "raftlock.tlsVolume" }}
        - name: tls
{{- if and (eq (last .) (first .).Values.tls.secretName) (not (include "raftlock.caBundle" (first .))) }}
          secret: {secretName: {{ quote (last .) }}, defaultMode: 0440}
{{- else }}
          projected:
            defaultMode: 0440
            sources:
              {{- include "raftlock.caSource" (first .) }}
              - secret: {name: {{ quote (last .) }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
              - secret: {name: {{ quote (last .) }}, items: [{key: crl.pem, path: crl.pem}], optional: true}
{{- end }}
{{- end }}

{{/* The part that the hook's containers share. */}}
{{- define "raftlock.checkContainer" -}}
          {{- include "raftlock.image" (list . .Values.upgradeCheck.image) }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.upgradeCheck.resources }}
          {{- include "raftlock.containerSecurityContext" . }}
{{- end }}

{{/* The part that the init container and the sidecar for the API server's keys share. */}}
{{- define "raftlock.fetchKeys" -}}
          {{- include "raftlock.image" (list . .Values.serviceAccountTokens.image) }}
          command:
            - sh
            - -c
            - |
              {{- .Files.Get "files/fetch-keys.sh" | replace "\r" "" | trim | nindent 14 }}
            - fetch-keys
          resources: {{ toJson .Values.serviceAccountTokens.resources }}
          {{- include "raftlock.containerSecurityContext" . }}
          {{- if not (or .Values.openshift (.Values.podSecurityContext).runAsUser) }}
            # Numeric, because the kubelet cannot verify that an image's named user is not root.
            runAsUser: 10001
            runAsGroup: 10001
          {{- end }}
          volumeMounts:
            - {name: api, mountPath: /api, readOnly: true}
            - {name: api-keys, mountPath: /keys}
{{- end }}
