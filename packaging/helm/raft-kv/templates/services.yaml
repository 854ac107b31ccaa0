# Gives each pod its name.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # The nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app: {{ .Release.Name }}
  ports:
    - name: raft-kv
      port: 7101
---
# Balances the connections of clients over the ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-client
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    app: {{ .Release.Name }}
  ports:
    - name: raft-kv
      port: 7101
