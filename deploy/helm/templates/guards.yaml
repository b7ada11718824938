{{- /* Renders nothing. Rejects values that contradict each other or the objects in the namespace, before Helm changes anything. */}}

{{- /* Not `required` in the schema, whose error cannot name the remedy. A part that is turned off needs none of its values. */}}
{{- $needed := list "clusterDomain" "upgradeCheck.resources" }}
{{- if (.Values.tls.caBundle).configMap }}
  {{- $needed = concat $needed (list "tls.caBundle.key") }}
{{- end }}
{{- if (.Values.gateway).enabled }}
  {{- $needed = concat $needed (list "gateway.replicas" "gateway.secretName") }}
{{- end }}
{{- if (.Values.dashboard).enabled }}
  {{- $needed = concat $needed (list "dashboard.readOnly" "dashboard.secretName") }}
{{- end }}
{{- range $path := $needed }}
  {{- $value := $.Values }}
  {{- range $key := splitList "." $path }}
    {{- $value = index $value $key }}
  {{- end }}
  {{- if kindIs "invalid" $value }}
    {{- fail (printf "%s is missing. If you passed --reuse-values, which ignores this chart's defaults, upgrade once with --reset-then-reuse-values instead. If your values set it to null, remove that setting" $path) }}
  {{- end }}
{{- end }}

{{- if and (or .Values.serviceAccountTokens.enabled .Values.oidcIssuers) (not .Values.acl) }}
  {{- fail "serviceAccountTokens and oidcIssuers require acl, which maps tokens to principals: add --set-file acl=auth.toml" }}
{{- end }}
{{- if and (or .Values.aclRequired .Values.acl) (not (trim (.Values.acl | default ""))) }}
  {{- fail "acl is empty: pass an ACL file that defines a principal, with --set-file acl=auth.toml" }}
{{- end }}
{{- if and (.Values.gateway).enabled (not .Values.acl) }}
  {{- fail "gateway.enabled requires acl, because Redis clients send an auth token as their password: add --set-file acl=auth.toml" }}
{{- end }}
{{- range list "gateway" "dashboard" }}
  {{- $part := get $.Values . | default dict }}
  {{- if and $part.enabled (eq $part.secretName $.Values.tls.secretName) }}
    {{- fail (printf "%s.secretName must not be %s, whose certificate gives full control of the cluster: issue a separate one" . $part.secretName) }}
  {{- end }}
{{- end }}
{{- range list .Values.commonLabels .Values.podLabels .Values.upgradeCheck.podLabels }}
  {{- if hasKey (. | default dict) "app" }}
    {{- fail "commonLabels and podLabels must not contain the label app, which the chart's selectors use: try app.kubernetes.io/name" }}
  {{- end }}
{{- end }}
{{- with .Values.networkPolicy }}
  {{- if and (not .enabled) (or .clientsFrom .metricsFrom .gatewayFrom) }}
    {{- fail "clientsFrom, metricsFrom and gatewayFrom require networkPolicy.enabled" }}
  {{- end }}
{{- end }}
{{- if regexMatch `^[^\s\[=#]+$` (.Values.acl | default "") }}
  {{- fail "acl must be the contents of the ACL file, not its name: use --set-file acl=auth.toml" }}
{{- end }}
{{- if and .Values.tls.certManager.enabled (not .Values.tls.certManager.issuerRef.name) }}
  {{- fail "tls.certManager.enabled requires tls.certManager.issuerRef.name" }}
{{- end }}
{{- range .Values.extraArgs }}
  {{- if regexMatch "^--(bootstrap-expect|cluster-name|seeds|data-dir|node-name)(=|$)" . }}
    {{- fail (printf "extraArgs must not contain %s, which the chart derives from replicas, clusterName and the pod" .) }}
  {{- end }}
{{- end }}
{{- range .Values.extraEnv }}
  {{- if regexMatch "^RAFTLOCK_(BOOTSTRAP_EXPECT|CLUSTER_NAME|SEEDS|DATA_DIR|NODE_NAME)$" .name }}
    {{- fail (printf "extraEnv must not contain %s, which the chart derives from replicas, clusterName and the pod" .name) }}
  {{- end }}
{{- end }}

{{- $namespace := .Release.Namespace }}
{{- $second := "Installing the chart would bootstrap a second cluster that grants the same locks. Use another namespace, or keep managing that installation without the chart" }}
{{- range (lookup "apps/v1" "StatefulSet" $namespace "").items }}
  {{- $isRaftLock := eq (dig "metadata" "labels" "app" "" .spec.template) "raftlock" }}
  {{- range .spec.template.spec.containers }}
    {{- if and (eq .name "raftlock") (has "serve" (.args | default list)) }}{{ $isRaftLock = true }}{{ end }}
  {{- end }}
  {{- if and $isRaftLock (ne .metadata.name "raftlock") }}
    {{- fail (printf "StatefulSet %s already runs RaftLock in namespace %s. %s" .metadata.name $namespace $second) }}
  {{- end }}
{{- end }}

{{- $claims := list }}
{{- range (lookup "v1" "PersistentVolumeClaim" $namespace "").items }}
  {{- if regexMatch "^data-raftlock-[0-9]+$" .metadata.name }}
    {{- $claims = append $claims .metadata.name }}
    {{- $wasSingle := hasKey (.metadata.labels | default dict) "raftlock/single-server" }}
    {{- if ne $wasSingle (eq (int $.Values.replicas) 1) }}
      {{- fail (printf "replicas cannot change to or from 1: volume claim %s belongs to %s, got replicas=%d. To start over and lose all locks, uninstall the release and run `kubectl -n %s delete pvc -l app=raftlock`" .metadata.name (ternary "a single server" "a cluster of several servers" $wasSingle) (int $.Values.replicas) $namespace) }}
    {{- end }}
  {{- else if and $.Release.IsInstall (eq (dig "metadata" "labels" "app" "" .) "raftlock") }}
    {{- fail (printf "volume claim %s belongs to a RaftLock installation with other names. %s" .metadata.name $second) }}
  {{- end }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" $namespace "raftlock" }}
  {{- $claim := first (.spec.volumeClaimTemplates | default (list dict)) }}
  {{- $identity := list .spec.serviceName (toJson .spec.selector) (dig "metadata" "name" "" $claim) .spec.podManagementPolicy | join " " }}
  {{- $expected := `raftlock-peers {"matchLabels":{"app":"raftlock"}} data Parallel` }}
  {{- if ne $identity $expected }}
    {{- fail (printf "cannot adopt StatefulSet raftlock: its serviceName, selector, claim template and podManagementPolicy are immutable and must be [%s], got [%s]" $expected $identity) }}
  {{- end }}

  {{- $size := $claim.spec.resources.requests.storage }}
  {{- $class := $claim.spec.storageClassName | default "" }}
  {{- if or (ne $size $.Values.storage.size) (ne $class $.Values.storage.className) }}
    {{- fail (printf "the claim template of StatefulSet raftlock is immutable: set storage.size=%s and storage.className=%q" $size $class) }}
  {{- end }}

  {{- $server := first .spec.template.spec.containers }}
  {{- $name := "raftlock" }}
  {{- range $server.env }}
    {{- if eq .name "RAFTLOCK_CLUSTER_NAME" }}{{ $name = .value | default $.Values.clusterName }}{{ end }}
  {{- end }}
  {{- with regexFind "--cluster-name[= ][^ ]+" (join " " $server.args) }}{{ $name = substr 15 -1 . }}{{ end }}
  {{- if ne $name $.Values.clusterName }}
    {{- fail (printf "the cluster name cannot change: set clusterName=%s, got %s" $name $.Values.clusterName) }}
  {{- end }}

  {{- if and $.Values.upgradeCheck.enabled (not $.Values.acl) }}
    {{- if or (regexMatch "--auth[= ]" (join " " $server.args)) (contains `"RAFTLOCK_AUTH"` (toJson $server.env)) }}
      {{- fail "the running servers have an ACL file, and would lose it: add --set-file acl=auth.toml. To turn authorization off, set upgradeCheck.enabled=false" }}
    {{- end }}
  {{- end }}

  {{- /* Otherwise the hook's pod would wait for its volume until the deadline, and print nothing. */}}
  {{- if and $.Values.upgradeCheck.enabled (not (lookup "v1" "Secret" $namespace $.Values.tls.secretName)) }}
    {{- fail (printf "the upgrade check needs Secret %s, which does not exist in namespace %s. Create it first. If cert-manager will create it during this upgrade, check that all servers are ready, then add --set upgradeCheck.enabled=false" $.Values.tls.secretName $namespace) }}
  {{- end }}

  {{- with ($.Values.tls.caBundle).configMap }}
    {{- $key := $.Values.tls.caBundle.key }}
    {{- if and $.Values.upgradeCheck.enabled (not (dig "data" $key "" (lookup "v1" "ConfigMap" $namespace .))) }}
      {{- fail (printf "tls.caBundle needs ConfigMap %s with the key %s in namespace %s. Create it first" . $key $namespace) }}
    {{- end }}
  {{- end }}

  {{- if and $.Values.upgradeCheck.enabled (eq (int .spec.replicas) 3) (eq (int $.Values.replicas) 5) }}
    {{- if or (has "data-raftlock-3" $claims) (has "data-raftlock-4" $claims) }}
      {{- fail (printf "raftlock-3 or raftlock-4 still has a volume claim, and a removed member's data directory cannot be reused. Run `kubectl -n %s delete pvc data-raftlock-3 data-raftlock-4`. If `raftlock members` still lists these servers, keep the claims and set upgradeCheck.enabled=false instead" $namespace) }}
    {{- end }}
  {{- end }}
{{- end }}
