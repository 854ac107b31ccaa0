# While this ConfigMap exists, nodes with empty volumes may form a new cluster. Helm deletes it when
# the cluster has formed. Without Helm, delete it yourself, also from your copy of this file.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-bootstrap
  annotations:
    helm.sh/hook: pre-install
data:
  RAFT_KV_JOIN: "false"
