{{- if kindIs "invalid" .Values.bootstrap -}}
{{- $name := include "raft-kv.fullname" . -}}
# While this ConfigMap exists, nodes with empty volumes may form a new cluster. Only Helm runs these
# hooks in the right order. With `helm template`, set the value `bootstrap`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-bootstrap
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install
data:
  RAFT_KV_JOIN: "false"
---
# After the Job set-voters has seen the cluster, this hook replaces that ConfigMap, and is deleted at
# once. So from then on, nodes with empty volumes only join.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-bootstrap
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,pre-rollback
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- if eq (include "raft-kv.state" .) "unformed" }}
---
# In the same way, this hook deletes the StatefulSet of a failed installation, but not its volumes.
# A rollout would stop at its first pod, which cannot become ready alone.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  replicas: 0
  serviceName: {{ $name }}
  selector:
    matchLabels:
      deleted: {{ $name }}
  template:
    metadata:
      labels:
        deleted: {{ $name }}
    spec:
      {{- include "raft-kv.pod" . | nindent 6 }}
      containers:
        - name: none
          {{- include "raft-kv.container" . | nindent 10 }}
{{- end }}
{{- end }}
