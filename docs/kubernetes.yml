# Three nodes in Kubernetes 1.28 or newer. docs/operations/containers.md explains this file.
# It is generated from the Helm chart in packaging/helm by xtask/src/pods/manifest.sh.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raft-kv
  labels:
    app.kubernetes.io/name: "raft-kv"
    app.kubernetes.io/instance: "raft-kv"
    app.kubernetes.io/version: "0.5.0"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: raft-kv
---
# These settings are not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raft-kv-members
  labels:
    app.kubernetes.io/name: "raft-kv"
    app.kubernetes.io/instance: "raft-kv"
    app.kubernetes.io/version: "0.5.0"
data:
  RAFT_KV_CLUSTER: 1=raft-kv-1.raft-kv:7101,2=raft-kv-2.raft-kv:7101,3=raft-kv-3.raft-kv:7101
  # While this is "false", nodes that all have empty volumes bootstrap a new cluster. Change it
  # when the pods are ready, with the value bootstrap=false.
  RAFT_KV_JOIN: "false"
---
# Gives each pod its name.
apiVersion: v1
kind: Service
metadata:
  name: raft-kv
  labels:
    app.kubernetes.io/name: "raft-kv"
    app.kubernetes.io/instance: "raft-kv"
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # The nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app: raft-kv
  ports:
    - name: raft-kv
      port: 7101
---
# Balances the connections of clients over the ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: raft-kv-client
  labels:
    app.kubernetes.io/name: "raft-kv"
    app.kubernetes.io/instance: "raft-kv"
    app.kubernetes.io/version: "0.5.0"
    app.kubernetes.io/component: client
spec:
  type: ClusterIP
  selector:
    app: raft-kv
  ports:
    - name: raft-kv
      port: 7101
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raft-kv
  labels:
    app.kubernetes.io/name: "raft-kv"
    app.kubernetes.io/instance: "raft-kv"
    app.kubernetes.io/version: "0.5.0"
spec:
  serviceName: raft-kv
  replicas: 3
  # Node ids start at 1, and each pod's number is the id of its node.
  ordinals:
    start: 1
  # By default, a pod starts only when the one before it is ready. No node is ready without a quorum.
  podManagementPolicy: Parallel
  # A rollout must be slower than DNS caches, or members and clients know no current address.
  minReadySeconds: 35
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      partition: 0
  selector:
    matchLabels:
      app: raft-kv
  template:
    metadata:
      labels:
        app: raft-kv
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: raft-kv
        app.kubernetes.io/name: raft-kv
        app.kubernetes.io/version: 0.5.0
    spec:
      automountServiceAccountToken: false
      # The variables for a Service named raft-kv would look like options of the node.
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app: raft-kv
      terminationGracePeriodSeconds: 30
      containers:
        - name: raft-kv
          image: raft-kv:0.5.0
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          # `[::]` means all addresses of IPv4 and IPv6, and also works on hosts without IPv6.
          args:
            - serve
            - --listen=[::]:7101
            - --data-dir=/data/node
            - --tls-dir=/tls
            - --readmit-after=30s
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
          env:
            - name: RAFT_KV_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            # The cache for values gets 100 KiB for each MiB of the memory limit.
            - name: MEMORY_LIMIT_MIB
              valueFrom:
                resourceFieldRef:
                  resource: limits.memory
                  divisor: 1Mi
            - name: RAFT_KV_VALUE_MEMORY
              value: $(MEMORY_LIMIT_MIB)00KiB
          envFrom:
            - configMapRef:
                name: raft-kv-members
          ports:
            - name: raft-kv
              containerPort: 7101
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: 500m
              memory: 1Gi
          volumeMounts:
            - name: data
              mountPath: /data
            - name: tls
              mountPath: /tls
              readOnly: true
      volumes:
        - name: tls
          secret:
            secretName: raft-kv-tls
            # Both binaries refuse a key that everyone can read. The group is that of fsGroup.
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
