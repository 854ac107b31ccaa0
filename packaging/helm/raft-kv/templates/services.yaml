{{- $name := include "raft-kv.fullname" . -}}
# Gives each pod its name.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # The nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app: {{ $name }}
  ports:
    - name: raft-kv
      port: 7101
---
# Balances the connections of clients over the ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-client
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
    app.kubernetes.io/component: client
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    app: {{ $name }}
  ports:
    - name: raft-kv
      port: 7101
