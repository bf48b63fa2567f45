# The worker that runs pgBackRest. It runs on the node of the PostgreSQL server, and mounts the server's volume.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-postgres
  labels: { app.kubernetes.io/name: holdfast }
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: { app.kubernetes.io/name: holdfast, app.kubernetes.io/component: postgres-worker }
  template:
    metadata:
      labels: { app.kubernetes.io/name: holdfast, app.kubernetes.io/component: postgres-worker }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { statefulset.kubernetes.io/pod-name: postgres-0 }
      # Do not set fsGroup. It would change the permissions of the data directory, and PostgreSQL would refuse to start.
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: worker
          image: registry.example.com/holdfast:1.0.0
          args: [worker, --roles, "host:postgres"]
          env:
            - { name: HOLDFAST_CONFIG, value: /etc/holdfast/holdfast.yaml }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: 500m, memory: 1Gi }
          volumeMounts:
            - { name: config, mountPath: /etc/holdfast }
            - { name: secrets, mountPath: /secrets }
            # The same path as in the server's pod, because pgBackRest compares it with the server's data directory.
            - { name: postgres, mountPath: /var/lib/postgresql/data, readOnly: true }
            - { name: scratch, mountPath: /var/lib/holdfast }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - { name: config, configMap: { name: holdfast } }
        - { name: secrets, secret: { secretName: holdfast } }
        - { name: postgres, persistentVolumeClaim: { claimName: data-postgres-0 } }
        # A verification restores the whole cluster here. The limit protects the node's disk.
        - { name: scratch, emptyDir: { sizeLimit: 100Gi } }
        - { name: tmp, emptyDir: {} }
