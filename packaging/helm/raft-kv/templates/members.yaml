{{- $name := include "raft-kv.fullname" . -}}
# These settings are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
data:
  RAFT_KV_CLUSTER: {{ include "raft-kv.voters" . }}
  # While this is "false", nodes that all have empty volumes bootstrap a new cluster.
  RAFT_KV_JOIN: {{ not .Values.bootstrap | quote }}
