{{- if .Values.requireHealthy -}}
# A rollout restarts a pod even while another one is down, and ignores the disruption budget. So an
# upgrade waits for all members. A rollback does not, because it may have to repair a pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-health
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- $service := printf "--endpoints=%s-client:7101" .Release.Name }}
  {{- include "raft-kv.hook" (list . $service "health" "--all" "--wait=4m") | nindent 2 }}
---
{{ end -}}
# Makes the voters match `replicas` before the pods change. After an installation, it only waits
# until the cluster has formed.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-set-voters
  annotations:
    helm.sh/hook: post-install,pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- $voters := include "raft-kv.voters" . }}
  {{- $pods := printf "--endpoints=%s" (include "raft-kv.endpoints" .) }}
  {{- include "raft-kv.hook" (list . $pods "--timeout=4m" "member" "set-voters" $voters) | nindent 2 }}
---
# After that Job, this hook replaces the ConfigMap of bootstrap.yaml, and is deleted at once. So
# from then on, nodes with empty volumes only join.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-bootstrap
  annotations:
    helm.sh/hook: post-install,pre-upgrade,pre-rollback
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
