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
  # Until then, a failed Job tells a repeated upgrade not to wait again.
  ttlSecondsAfterFinished: 3600
  {{- $service := printf "--endpoints=%s-client:7101" $name }}
  {{- include "raft-kv.hook" (list . $service "health" "--all" "--wait=4m") | nindent 2 }}
{{- end }}

{{- $voters := include "raft-kv.voters" . }}
{{- $current := include "raft-kv.currentVoters" . }}
{{- $hooksBootstrap := kindIs "invalid" .Values.bootstrap }}
{{- if or $hooksBootstrap (include "raft-kv.seesCluster" .) }}
---
# Makes the voters match `replicas` before the pods change. It must not block an upgrade that repairs
# the pods. After an installation, it only waits until the cluster has formed.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-set-voters
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
  annotations:
    {{- if and $hooksBootstrap (or .Release.IsInstall (eq $state "unformed")) }}
    helm.sh/hook: post-install,post-upgrade,pre-rollback
    {{- else if and $current (or (ne $voters $current) (and .Values.requireHealthy (has $state (list "" "pod-down")))) }}
    helm.sh/hook: pre-upgrade,pre-rollback
    {{- else }}
    helm.sh/hook: pre-rollback
    {{- end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- $pods := printf "--endpoints=%s" (include "raft-kv.endpoints" .) }}
  {{- include "raft-kv.hook" (list . $pods "--timeout=4m" "member" "set-voters" $voters) | nindent 2 }}
{{- end }}
