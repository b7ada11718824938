{{/*
Object names, the selector and the claim template are fixed, and do not depend on the release name. They identify the servers' volumes
and addresses, so other names would bootstrap a second cluster. A namespace therefore holds one cluster.

Two things can remove a value, even one with a default in values.yaml:

- Helm deletes a value that the user sets to null. Read an optional map as (.Values.parent).child, or with `default dict`. guards.yaml
  rejects the absence of a value that the templates cannot do without.
- `helm upgrade --reuse-values` replaces values.yaml with the values of the installed release. Repeat a new value's default in the
  template for as long as the previous release lacks that value.
*/}}

{{/* The Prometheus job, by which the alerts and the dashboard tell clusters apart. */}}
{{- define "raftlock.job" -}}
{{ .Release.Namespace }}/raftlock
{{- end }}

{{/* The contents of a symbolic link in files/. Takes the root context and the file name. */}}
{{- define "raftlock.linkedFile" -}}
{{- $path := printf "files/%s" (last .) }}
{{- (first .).Files.Get $path | required (printf "%s is missing: it is a symbolic link, which Flux and some other tools drop. Install the output of `helm package deploy/helm` instead" $path) }}
{{- end }}

{{/* Non-empty if the servers already run but this release does not manage them yet. */}}
{{- define "raftlock.adopting" -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "raftlock" }}
{{- if or $.Release.IsInstall (not (dig "metadata" "annotations" "meta.helm.sh/release-name" "" .)) }}true{{ end }}
{{- end }}
{{- end }}

{{/*
Non-empty if the values set the size of the history, or name a configuration file that may set it. The default must not override that
size, because a server erases the excess. It is not in values.yaml, where it would be indistinguishable from a size that the user chose.
*/}}
{{- define "raftlock.historyIsConfigured" -}}
{{- if .Values.history }}true{{ end }}
{{- range .Values.extraArgs }}{{ if regexMatch "^--(history|config)(=|$)" . }}true{{ end }}{{ end }}
{{- range .Values.extraEnv }}{{ if has .name (list "RAFTLOCK_HISTORY" "RAFTLOCK_CONFIG") }}true{{ end }}{{ end }}
{{- end }}

{{- define "raftlock.labels" -}}
{{- with .Values.commonLabels }}
  labels: {{ toJson . }}
{{- end }}
{{- end }}

{{/*
Labels and annotations for the objects that the servers need. Takes the root context, and optionally annotations. Uninstalling a refused
adoption, which --atomic does by itself, must not delete the running cluster.
*/}}
{{- define "raftlock.metadata" -}}
{{- include "raftlock.labels" (first .) }}
{{- $annotations := deepCopy (first (rest .) | default dict) }}
{{- if include "raftlock.adopting" (first .) }}{{ $_ := set $annotations "helm.sh/resource-policy" "keep" }}{{ end }}
{{- with $annotations }}
  annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The configurable part of a Service's spec. Takes `service` or `gateway.service`. */}}
{{- define "raftlock.serviceSpec" -}}
{{- if ne (.type | default "ClusterIP") "ClusterIP" }}
  type: {{ .type }}
{{- end }}
{{- with .ipFamilyPolicy }}
  ipFamilyPolicy: {{ . }}
{{- end }}
{{- end }}

{{/* The client address of every server that this revision keeps. */}}
{{- define "raftlock.endpoints" -}}
{{- range until (int .Values.replicas) }}{{ if . }},{{ end }}raftlock-{{ . }}.raftlock-peers.{{ $.Release.Namespace }}.svc:50051{{ end }}
{{- end }}

{{/*
The endpoints for a long-running client. The pod names let it avoid a lost node, whose pod stays in the Service for a while. The Service
works while a DNS cache still has the addresses of replaced pods.
*/}}
{{- define "raftlock.clientEndpoints" -}}
{{- if gt (int .Values.replicas) 1 }}{{ include "raftlock.endpoints" . }},{{ end }}raftlock.{{ .Release.Namespace }}.svc:50051
{{- end }}

{{/* The ConfigMap with the trusted CAs and its key, or nothing if they come from the servers' Secret. */}}
{{- define "raftlock.caBundle" -}}
{{- with (.Values.tls.caBundle).configMap }}{name: {{ quote . }}, key: {{ $.Values.tls.caBundle.key | quote }}}{{ end }}
{{- end }}
