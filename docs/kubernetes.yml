# Three nodes in Kubernetes 1.28 or newer. docs/operations/containers.md explains this file.
apiVersion: v1
kind: Service
metadata:
  name: raft-kv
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
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raft-kv
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: raft-kv
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raft-kv
spec:
  serviceName: raft-kv
  replicas: 3
  # Node ids start at 1, so the pods are raft-kv-1 to raft-kv-3.
  ordinals:
    start: 1
  # By default, a pod starts only when the one before it is ready. No node is ready without a majority.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: raft-kv
  template:
    metadata:
      labels:
        app: raft-kv
    spec:
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        fsGroup: 65532
      containers:
        - name: raft-kv
          image: raft-kv:0.1.0
          # `[::]` means all addresses of IPv4 and IPv6, and also works on hosts without IPv6.
          args:
            - serve
            - --listen=[::]:7101
            - --data-dir=/data/node
            - --tls-dir=/tls
            - --cluster=1=raft-kv-1.raft-kv:7101,2=raft-kv-2.raft-kv:7101,3=raft-kv-3.raft-kv:7101
          env:
            - name: RAFT_KV_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
          ports:
            - containerPort: 7101
          # Enough for a million keys; see docs/operations/capacity.md. A node does not
          # adapt to this limit. The processor has none, because a throttled leader delays everyone.
          resources:
            requests:
              cpu: 500m
              memory: 1Gi
            limits:
              memory: 4Gi
          # The port opens when the state is loaded. A restart would only begin again, so wait an hour.
          startupProbe:
            httpGet:
              path: /livez
              port: 7101
              scheme: HTTPS
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /livez
              port: 7101
              scheme: HTTPS
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: 7101
              scheme: HTTPS
            periodSeconds: 5
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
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
            # A node refuses a key that everyone can read. The group is that of fsGroup.
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
