{{- $name := include "raft-kv.fullname" . -}}
{{- $exists := or (include "raft-kv.currentVoters" .) (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- $exists = or $exists (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-bootstrap" $name)) }}
{{- if and .Release.IsUpgrade (include "raft-kv.seesCluster" .) (not $exists) (not .Values.bootstrap) }}
  {{- fail (printf "this release has no cluster named %s, and an upgrade cannot rename one; undo the change of nameOverride or fullnameOverride (only if the release has no cluster yet, set bootstrap=true instead)" $name) }}
{{- end -}}
# These settings are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
data:
  RAFT_KV_CLUSTER: {{ include "raft-kv.voters" . }}
  # While this is "false", nodes that all have empty volumes bootstrap a new cluster. Change it
  # when the pods are ready, with the value bootstrap=false.
  RAFT_KV_JOIN: {{ not .Values.bootstrap | quote }}
