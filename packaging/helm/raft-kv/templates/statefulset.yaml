{{- $name := include "raft-kv.fullname" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "raft-kv.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  # Node ids start at 1, and each pod's number is the id of its node.
  ordinals:
    start: 1
  # By default, a pod starts only when the one before it is ready. No node is ready without a quorum.
  podManagementPolicy: Parallel
  # A rollout must be slower than DNS caches, or members and clients know no current address.
  minReadySeconds: {{ .Values.minReadySeconds }}
  updateStrategy:
    {{- if eq (include "raft-kv.state" .) "broken-pod" }}
    type: OnDelete
    rollingUpdate: null
    {{- else }}
    {{- /* These are the defaults, but a server-side apply can only remove what it has set. */}}
    type: RollingUpdate
    rollingUpdate:
      partition: 0
    {{- end }}
  selector:
    matchLabels:
      app: {{ $name }}
  template:
    metadata:
      labels:
        app: {{ $name }}
        {{- include "raft-kv.podLabels" (list . "node") | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "raft-kv.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if .Values.antiAffinity.required }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ .Values.antiAffinity.topologyKey }}
              labelSelector:
                matchLabels:
                  app: {{ $name }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ .Values.antiAffinity.topologyKey }}
                labelSelector:
                  matchLabels:
                    app: {{ $name }}
          {{- end }}
      terminationGracePeriodSeconds: {{ if .Values.maintenance }}1{{ else }}30{{ end }}
      containers:
        - name: raft-kv
          {{- include "raft-kv.container" . | nindent 10 }}
          {{- if .Values.maintenance }}
          # The image has no `sleep`. This waits for input that never comes.
          command: [raft-cli, shell]
          stdin: true
          {{- else }}
          # `[::]` means all addresses of IPv4 and IPv6, and also works on hosts without IPv6.
          args:
            - serve
            - --listen=[::]:7101
            - --data-dir=/data/node
            - --tls-dir=/tls
            {{- with .Values.readmitAfter }}
            - --readmit-after={{ . }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ include "raft-kv.text" . | quote }}
            {{- end }}
          # The port opens when the state is loaded. A restart would only begin again, so wait an hour.
          startupProbe:
            httpGet:
              path: /livez
              port: 7101
              scheme: HTTPS
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /livez
              port: 7101
              scheme: HTTPS
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: 7101
              scheme: HTTPS
            periodSeconds: 5
            timeoutSeconds: 3
            {{- if semverCompare "<1.34.0-0" .Capabilities.KubeVersion.Version }}
            # This Kubernetes ignores minReadySeconds with the policy Parallel.
            initialDelaySeconds: {{ .Values.minReadySeconds }}
            {{- end }}
          {{- end }}
          env:
            - name: RAFT_KV_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            {{- if dig "limits" "memory" "" (.Values.resources | default dict) }}
            # The cache for values gets 100 KiB for each MiB of the memory limit.
            - name: MEMORY_LIMIT_MIB
              valueFrom:
                resourceFieldRef:
                  resource: limits.memory
                  divisor: 1Mi
            - name: RAFT_KV_VALUE_MEMORY
              value: $(MEMORY_LIMIT_MIB)00KiB
            {{- end }}
          envFrom:
            - configMapRef:
                name: {{ $name }}-members
            {{- if kindIs "invalid" .Values.bootstrap }}
            # This ConfigMap overrides the first, until the cluster has formed.
            - configMapRef:
                name: {{ $name }}-bootstrap
                optional: true
            {{- end }}
          ports:
            - name: raft-kv
              containerPort: 7101
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /data
            - name: tls
              mountPath: /tls
              readOnly: true
      volumes:
        {{- include "raft-kv.tlsVolume" (include "raft-kv.tlsSecretName" .) | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
