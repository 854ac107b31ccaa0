{{- $name := include "raft-kv.fullname" . -}}
{{- with .Values.tls.issuerRef -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels:
    {{- include "raft-kv.labels" $ | nindent 4 }}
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
    # Python and curl reject a wildcard before a single label, so each pod is listed.
    {{- range $id := untilStep 1 (add1 $.Values.replicas | int) 1 }}
    - {{ $name }}-{{ $id }}.{{ $name }}
    {{- end }}
    - "*.{{ $name }}"
    - "*.{{ $name }}.{{ $.Release.Namespace }}.svc"
    - {{ $name }}-client
    - {{ $name }}-client.{{ $.Release.Namespace }}.svc
    - localhost
{{- end }}
