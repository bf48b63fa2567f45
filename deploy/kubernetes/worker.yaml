# The worker that runs the workflows, and the page.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast
  labels: { app.kubernetes.io/name: holdfast }
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: { app.kubernetes.io/name: holdfast, app.kubernetes.io/component: worker }
  template:
    metadata:
      labels: { app.kubernetes.io/name: holdfast, app.kubernetes.io/component: worker }
    spec:
      serviceAccountName: holdfast
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        # An offline restore loads the graph into a temporary server. Use the version of your FalkorDB server.
        - name: falkordb
          image: docker.io/falkordb/falkordb:v4.18.11
          command:
            [
              cp,
              -L,
              /usr/local/bin/redis-server,
              /usr/local/bin/redis-check-rdb,
              /var/lib/falkordb/bin/falkordb.so,
              /opt/falkordb,
            ]
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: falkordb, mountPath: /opt/falkordb }
        # Creates and updates the schedules.
        - name: apply
          image: &image registry.example.com/holdfast:1.0.0
          args: [apply]
          env: &env
            - { name: HOLDFAST_CONFIG, value: /etc/holdfast/holdfast.yaml }
          securityContext: *restricted
          volumeMounts: &mounts
            - { name: config, mountPath: /etc/holdfast }
            - { name: secrets, mountPath: /secrets }
            - { name: falkordb, mountPath: /opt/falkordb }
            - { name: data, mountPath: /var/lib/holdfast }
            - { name: tmp, mountPath: /tmp }
      containers:
        - name: worker
          image: *image
          args: [worker, --roles, control]
          env: *env
          securityContext: *restricted
          volumeMounts: *mounts
          resources:
            requests: { cpu: 250m, memory: 512Mi }
        # Listens on the pod's loopback address: kubectl port-forward deployment/holdfast 8600
        - name: page
          image: *image
          args: [serve]
          env: *env
          securityContext: *restricted
          volumeMounts: *mounts
          resources:
            requests: { cpu: 50m, memory: 256Mi }
          readinessProbe:
            exec: { command: [curl, --fail, --silent, "http://127.0.0.1:8600/healthz"] }
      volumes:
        - { name: config, configMap: { name: holdfast } }
        - { name: secrets, secret: { secretName: holdfast, defaultMode: 0440 } }
        - { name: falkordb, emptyDir: {} }
        - { name: data, persistentVolumeClaim: { claimName: holdfast } }
        - { name: tmp, emptyDir: {} }
---
# Tokens, sessions, and the scratch space for commands that run in this pod.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: holdfast
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 50Gi }
