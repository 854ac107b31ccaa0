{{- define "raft-kv.name" -}}
{{ .Values.nameOverride | default .Chart.Name | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/*
The name of the StatefulSet, which may have 52 characters, and the prefix of all other names. The
chart of 0.2.0 used the bare release name. Its releases keep that name, and so do their volumes.
*/}}
{{- define "raft-kv.fullname" -}}
{{- $name := .Values.fullnameOverride | default .Release.Name }}
{{- $chart := include "raft-kv.name" . }}
{{- if not (or .Values.fullnameOverride (contains $chart $name) (include "raft-kv.hasBareName" .)) }}
{{- $name = printf "%s-%s" $name $chart }}
{{- end }}
{{- trunc 52 $name | trimSuffix "-" }}
{{- end }}

{{/*
Not empty if a cluster with the bare release name exists, or has left its volumes. The volumes of a
parent chart may have such names too, but their numbers start at 0.
*/}}
{{- define "raft-kv.hasBareName" -}}
{{- $name := .Release.Name }}
{{- $members := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-members" $name) }}
{{- if dig "data" "RAFT_KV_CLUSTER" "" $members }}
true
{{- else if and .Release.IsInstall (not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-0" $name))) }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-1" $name) }}
{{- if eq (dig "metadata" "labels" "app" "" $claim) $name }}true{{ end }}
{{- end }}
{{- end }}

{{/* Selectors cannot change, so they use the label `app` instead. Only nodes have it. */}}
{{- define "raft-kv.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-" }}
app.kubernetes.io/name: {{ include "raft-kv.name" . | quote }}
app.kubernetes.io/instance: {{ quote .Release.Name }}
app.kubernetes.io/version: {{ quote .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The labels of a pod, for a list of the root context and the component. */}}
{{- define "raft-kv.podLabels" -}}
{{- $root := first . }}
{{- $labels := include "raft-kv.labels" $root | fromYaml }}
{{- $custom := omit ($root.Values.podLabels | default dict) "app" }}
{{- merge $labels (dict "app.kubernetes.io/component" (last .)) $custom | toYaml }}
{{- end }}

{{/* Not empty if Helm can read from Kubernetes, unlike in `helm template`. */}}
{{- define "raft-kv.seesCluster" -}}
{{- if lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt" }}true{{ end }}
{{- end }}

{{/* The voters before this upgrade. Empty in an installation, and in `helm template`. */}}
{{- define "raft-kv.currentVoters" -}}
{{- $name := printf "%s-members" (include "raft-kv.fullname" .) }}
{{- lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "RAFT_KV_CLUSTER" "" }}
{{- end }}

{{/*
The domain of the pods, which is that of the headless Service. Without `qualifiedNames`, an existing
release keeps its domain, because the membership on its volumes contains it.
*/}}
{{- define "raft-kv.domain" -}}
{{- $qualified := .Values.qualifiedNames }}
{{- if kindIs "invalid" $qualified }}
{{- $qualified = include "raft-kv.currentVoters" . | contains ".svc:" }}
{{- end }}
{{- include "raft-kv.fullname" . }}{{ if $qualified }}.{{ .Release.Namespace }}.svc{{ end }}
{{- end }}

{{/* All voters, as ID=HOST:PORT,... */}}
{{- define "raft-kv.voters" -}}
{{- $name := include "raft-kv.fullname" . }}
{{- $domain := include "raft-kv.domain" . }}
{{- range $id := untilStep 1 (add1 .Values.replicas | int) 1 }}
{{- if gt $id 1 }},{{ end }}{{ $id }}={{ $name }}-{{ $id }}.{{ $domain }}:7101
{{- end }}
{{- end }}

{{/* The addresses of all voters, for raft-cli. */}}
{{- define "raft-kv.endpoints" -}}
{{ regexReplaceAll "[0-9]+=" (include "raft-kv.voters" .) "" }}
{{- end }}

{{/* A string or an integer as text. Helm would print a large number from a file as 1e+06. */}}
{{- define "raft-kv.text" -}}
{{ if kindIs "float64" . }}{{ int64 . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{- define "raft-kv.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | include "raft-kv.text" }}
{{- end }}

{{- define "raft-kv.tlsSecretName" -}}
{{ .Values.tls.secretName | default (printf "%s-tls" (include "raft-kv.fullname" .)) }}
{{- end }}

{{/*
The secret of the backup job. The nodes' certificate has full access, so a job never gets it by
default. But a job that has it keeps it, because its cluster may lack the user `backup`.
*/}}
{{- define "raft-kv.backupSecretName" -}}
{{- $name := printf "%s-backup" (include "raft-kv.fullname" .) }}
{{- $ofNodes := include "raft-kv.tlsSecretName" . }}
{{- $job := lookup "batch/v1" "CronJob" .Release.Namespace (include "raft-kv.backupJobName" .) }}
{{- $current := "" }}
{{- range dig "spec" "jobTemplate" "spec" "template" "spec" "volumes" list $job }}
{{- if eq .name "tls" }}{{ $current = dig "secret" "secretName" "" . }}{{ end }}
{{- end }}
{{- if .Values.backup.tlsSecretName }}
{{- .Values.backup.tlsSecretName }}
{{- else if has $current (list $name $ofNodes) }}
{{- $current }}
{{- else if lookup "v1" "Secret" .Release.Namespace $name | dig "data" "tls.crt" "" }}
{{- $name }}
{{- else }}
{{- $create := printf "raft-cli certs client backup && kubectl -n %s create secret generic %s --from-file=certs/backup" .Release.Namespace $name }}
{{- $advice := printf "create it with `%s`, or let cert-manager issue it for the DNS name backup.user.raft-kv.internal" $create }}
{{- if include "raft-kv.seesCluster" . }}
{{- fail (printf "the backup job needs the secret %s, with a certificate of the user backup; %s" $name $advice) }}
{{- end }}
{{- fail (printf "set backup.tlsSecretName=%s, a secret with a certificate of the user backup; %s (an existing job keeps the nodes' certificate, and so full access, with backup.tlsSecretName=%s)" $name $advice $ofNodes) }}
{{- end }}
{{- end }}

{{/* The name of the CronJob, for which Kubernetes allows 52 characters. */}}
{{- define "raft-kv.backupJobName" -}}
{{ include "raft-kv.fullname" . | trunc 45 | trimSuffix "-" }}-backup
{{- end }}

{{/*
A security context, for a list of the root context, the name of the value, and its default.
`--reuse-values` hides the defaults that are newer than the release, such as `nameOverride`.
*/}}
{{- define "raft-kv.securityContext" -}}
{{- $values := (first .).Values }}
{{- $context := index $values (index . 1) | default dict }}
{{- if not (hasKey $values "nameOverride") }}
{{- $context = mergeOverwrite (last . | fromYaml) $context }}
{{- end -}}
securityContext:
  {{- toYaml $context | nindent 2 }}
{{- end }}

{{/* The fields that all pods have. */}}
{{- define "raft-kv.pod" -}}
automountServiceAccountToken: false
# The variables for a Service named raft-kv would look like options of the node.
enableServiceLinks: false
{{- $default := "{runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}" }}
{{ include "raft-kv.securityContext" (list . "podSecurityContext" $default) }}
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with index $.Values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers have. */}}
{{- define "raft-kv.container" -}}
image: {{ include "raft-kv.image" . }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- $default := "{readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}" }}
{{ include "raft-kv.securityContext" (list . "securityContext" $default) }}
{{- end }}

{{/* The volume `tls`, for the name of a secret. */}}
{{- define "raft-kv.tlsVolume" -}}
- name: tls
  secret:
    secretName: {{ . }}
    # Both binaries refuse a key that everyone can read. The group is that of fsGroup.
    defaultMode: 0440
{{- end }}

{{/*
The spec of a Job that runs raft-cli, for a list of the root context and the arguments. The command
must end within five minutes, which is how long Helm waits by default.
*/}}
{{- define "raft-kv.hook" -}}
{{- $root := first . -}}
backoffLimit: 0
# A pod that cannot start must not change the voters long after Helm has given up.
activeDeadlineSeconds: 600
template:
  metadata:
    labels:
      {{- include "raft-kv.podLabels" (list $root "hook") | nindent 6 }}
  spec:
    restartPolicy: Never
    {{- include "raft-kv.pod" $root | nindent 4 }}
    containers:
      - name: raft-cli
        {{- include "raft-kv.container" $root | nindent 8 }}
        command: [raft-cli, --tls-dir=/tls]
        args: {{ toJson (rest .) }}
        resources: {{ toJson $root.Values.jobResources }}
        volumeMounts:
          - name: tls
            mountPath: /tls
    volumes:
      {{- include "raft-kv.tlsVolume" (include "raft-kv.tlsSecretName" $root) | nindent 6 }}
{{- end }}
