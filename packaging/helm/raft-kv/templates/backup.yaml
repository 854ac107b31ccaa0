{{- $name := include "raft-kv.fullname" . -}}
{{- if .Values.backup.claimName -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "raft-kv.backupJobName" . }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # Otherwise, a pod that cannot start would prevent all later backups.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels:
            {{- include "raft-kv.podLabels" (list . "backup") | nindent 12 }}
        spec:
          restartPolicy: Never
          {{- include "raft-kv.pod" . | nindent 10 }}
          containers:
            - name: raft-cli
              {{- include "raft-kv.container" . | nindent 14 }}
              command:
                - raft-cli
                - --tls-dir=/tls
                - --endpoints={{ $name }}-client:7101
                - --timeout=1m
                - snapshot
                - save
                - --keep={{ .Values.backup.keep }}
                - /backups
              resources: {{ toJson .Values.jobResources }}
              volumeMounts:
                - name: backups
                  mountPath: /backups
                - name: tls
                  mountPath: /tls
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: {{ .Values.backup.claimName }}
            {{- include "raft-kv.tlsVolume" (include "raft-kv.backupSecretName" .) | nindent 12 }}
{{- end }}
