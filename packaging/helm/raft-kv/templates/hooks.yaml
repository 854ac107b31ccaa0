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
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      {{- include "raft-kv.pod" . | nindent 6 }}
      containers:
        - name: raft-cli
          {{- include "raft-kv.container" . | nindent 10 }}
          command:
            - raft-cli
            - --tls-dir=/tls
            - --endpoints={{ include "raft-kv.endpoints" . }}
            # Helm waits for five minutes by default.
            - --timeout=4m
            - member
            - set-voters
            - {{ include "raft-kv.voters" . }}
          volumeMounts:
            - name: tls
              mountPath: /tls
      volumes:
        {{- include "raft-kv.tlsVolume" (include "raft-kv.tlsSecretName" .) | nindent 8 }}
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
