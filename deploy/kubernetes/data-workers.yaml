# The workers that back up, verify and restore sources over the network. Each keeps its name and its restored instances on its own volume.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast-data
  labels: { app.kubernetes.io/name: holdfast }
spec:
  replicas: 2
  serviceName: holdfast-data
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: holdfast, app.kubernetes.io/component: data }
  template:
    metadata:
      labels: { app.kubernetes.io/name: holdfast, app.kubernetes.io/component: data }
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
        # Verification loads the graph into a temporary server. Use the version of your FalkorDB server.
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
      containers:
        - name: worker
          image: registry.example.com/holdfast:1.0.0
          args: [worker, --roles, data]
          env:
            - { name: HOLDFAST_CONFIG, value: /etc/holdfast/holdfast.yaml }
          securityContext: *restricted
          volumeMounts:
            - { name: config, mountPath: /etc/holdfast }
            - { name: secrets, mountPath: /secrets }
            - { name: falkordb, mountPath: /opt/falkordb }
            - { name: data, mountPath: /var/lib/holdfast }
            - { name: tmp, mountPath: /tmp }
          # Add the size of the graph, which is loaded into memory after each backup.
          resources:
            requests: { cpu: 500m, memory: 1Gi }
      volumes:
        - { name: config, configMap: { name: holdfast } }
        - { name: secrets, secret: { secretName: holdfast, defaultMode: 0440 } }
        - { name: falkordb, emptyDir: {} }
        - { name: tmp, emptyDir: {} }
  # The scratch space for backups, verifications and restores.
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 50Gi }
