{{- if .Values.backup.claimName -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # Otherwise, a pod that cannot start would prevent all later backups.
      activeDeadlineSeconds: 21600
      template:
        spec:
          restartPolicy: Never
          {{- include "raft-kv.pod" . | nindent 10 }}
          containers:
            - name: raft-cli
              {{- include "raft-kv.container" . | nindent 14 }}
              command:
                - raft-cli
                - --tls-dir=/tls
                - --endpoints={{ .Release.Name }}-client:7101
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
            {{- $secret := .Values.backup.tlsSecretName | default (include "raft-kv.tlsSecretName" .) }}
            {{- include "raft-kv.tlsVolume" $secret | nindent 12 }}
{{- end }}
