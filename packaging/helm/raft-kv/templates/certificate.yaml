{{- with .Values.tls.issuerRef -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}
spec:
  secretName: {{ include "raft-kv.tlsSecretName" $ }}
  issuerRef: {{ toJson . }}
  usages: [digital signature, server auth, client auth]
  privateKey:
    algorithm: ECDSA
    encoding: PKCS8
    rotationPolicy: Always
  dnsNames:
    # These names make it the certificate of any node.
    - "*.node.raft-kv.internal"
    - node.raft-kv.internal
    # Clients of etcd and browsers check these names.
    - "*.{{ $.Release.Name }}"
    - "*.{{ $.Release.Name }}.{{ $.Release.Namespace }}.svc"
    - {{ $.Release.Name }}-client
    - {{ $.Release.Name }}-client.{{ $.Release.Namespace }}.svc
    - localhost
{{- end }}
