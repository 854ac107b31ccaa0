# These settings are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-members
data:
  RAFT_KV_CLUSTER: {{ include "raft-kv.voters" . }}
  RAFT_KV_JOIN: "true"
