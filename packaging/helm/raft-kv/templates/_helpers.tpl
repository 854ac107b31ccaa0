{{/*
The domain of the pods, which is that of the headless Service. Without `qualifiedNames`, an existing
release keeps its domain, because the membership on its volumes contains it.
*/}}
{{- define "raft-kv.domain" -}}
{{- $qualified := .Values.qualifiedNames }}
{{- if kindIs "invalid" $qualified }}
{{- $members := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-members" .Release.Name) }}
{{- $qualified = dig "data" "RAFT_KV_CLUSTER" "" $members | contains ".svc:" }}
{{- end }}
{{- .Release.Name }}{{ if $qualified }}.{{ .Release.Namespace }}.svc{{ end }}
{{- end }}

{{/* All voters, as ID=HOST:PORT,... */}}
{{- define "raft-kv.voters" -}}
{{- $replicas := int .Values.replicas }}
{{- if lt $replicas 3 }}
{{- fail "replicas must be at least 3, or the cluster survives no failure" }}
{{- end }}
{{- $domain := include "raft-kv.domain" . }}
{{- range $id := untilStep 1 (add1 $replicas | int) 1 }}
{{- if gt $id 1 }},{{ end }}{{ $id }}={{ $.Release.Name }}-{{ $id }}.{{ $domain }}:7101
{{- end }}
{{- end }}

{{/* The addresses of all voters, for raft-cli. */}}
{{- define "raft-kv.endpoints" -}}
{{ regexReplaceAll "[0-9]+=" (include "raft-kv.voters" .) "" }}
{{- end }}

{{- define "raft-kv.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "raft-kv.tlsSecretName" -}}
{{ .Values.tls.secretName | default (printf "%s-tls" .Release.Name) }}
{{- end }}

{{/* The fields that all pods have. */}}
{{- define "raft-kv.pod" -}}
automountServiceAccountToken: false
# The variables for a Service named raft-kv would look like options of the node.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  fsGroup: 65532
  seccompProfile:
    type: RuntimeDefault
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with index $.Values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers have. */}}
{{- define "raft-kv.container" -}}
image: {{ include "raft-kv.image" . }}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]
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
template:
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
