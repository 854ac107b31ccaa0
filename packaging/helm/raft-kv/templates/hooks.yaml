{{- $name := include "raft-kv.fullname" . }}
{{- $state := include "raft-kv.state" . }}
{{- if eq $state "pod-down" }}
---
# A rollout restarts a pod even while another one is down, and ignores the disruption budget.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-health
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- $service := printf "--endpoints=%s-client:7101" $name }}
  {{- include "raft-kv.hook" (list . $service "health" "--all" "--wait=4m") | nindent 2 }}
{{- end }}

{{- $voters := include "raft-kv.voters" . }}
{{- $current := include "raft-kv.currentVoters" . }}
{{- $hooksBootstrap := kindIs "invalid" .Values.bootstrap }}
{{- if or $hooksBootstrap $current }}
---
# Makes the voters match `replicas` before the pods change. That needs a quorum, so an upgrade runs
# it only if the voters change. After an installation, it only waits until the cluster has formed.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-set-voters
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
  annotations:
    {{- if and $hooksBootstrap (or .Release.IsInstall (eq $state "unformed")) }}
    helm.sh/hook: post-install,post-upgrade,pre-rollback
    {{- else if and $current (ne $voters $current) }}
    helm.sh/hook: pre-upgrade,pre-rollback
    {{- else }}
    helm.sh/hook: pre-rollback
    {{- end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- $pods := printf "--endpoints=%s" (include "raft-kv.endpoints" .) }}
  {{- include "raft-kv.hook" (list . $pods "--timeout=4m" "member" "set-voters" $voters) | nindent 2 }}
{{- end }}
