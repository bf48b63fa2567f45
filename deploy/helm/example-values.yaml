# Values for the Helm chart that replace the CronJobs backup-postgres, backup-falkordb and backup-qdrant.
# See docs/kubernetes.md. examples/mind-v5/holdfast.yaml has the rest of the system: NATS, Temporal, Vault and notifications.
image: { repository: registry.example.com/holdfast }
temporal: { address: temporal-frontend.temporal:7233, namespace: holdfast }
scalableWorkloads: [deployment/mind-api, statefulset/postgres]

# Verification loads the graph into a temporary server. Use the version of your FalkorDB server.
pod:
  initContainers:
    - name: falkordb
      image: docker.io/falkordb/falkordb:v4.18.11
      command:
        [
          sh,
          -c,
          "cp -L /usr/local/bin/redis-server /usr/local/bin/redis-check-rdb /var/lib/falkordb/bin/falkordb.so /opt/falkordb",
        ]
      securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
      volumeMounts: [{ name: falkordb, mountPath: /opt/falkordb }]
  volumes: [{ name: falkordb, emptyDir: {} }]
volumeMounts: [{ name: falkordb, mountPath: /opt/falkordb }]

hostWorkers:
  postgres:
    pod:
      nodeSelector: { example.com/postgres: mind } # one node has this label, and the server's pod selects it too
      volumes: [{ name: postgres, persistentVolumeClaim: { claimName: data-postgres-0 } }]
    volumeMounts:
      - { name: postgres, subPath: data, mountPath: /var/lib/postgresql/data }
      - { name: postgres, subPath: socket, mountPath: /var/run/postgresql }

config:
  repositories:
    hot:
      type: s3
      bucket: mind-backups-production
      region: us-east-1
      storageClass: STANDARD_IA
      accessKeyId: ${file:/secrets/s3-access-key}
      secretAccessKey: ${file:/secrets/s3-secret-key}
      id: 00000000-0000-4000-8000-000000000000 # replace it with the output of uuidgen

  # Replace the two public keys with those that holdfast init wrote.
  encryption:
    recipients: [age1thekeythatholdfastinitprints]
    identityFile: /secrets/identity.txt
  signing:
    keyId: mind-1
    privateKeyFile: /secrets/signing.pem
    publicKeys: { mind-1: thePublicKeyThatHoldfastInitPrints }

  sources:
    postgres:
      driver: postgres-physical
      connection: ${file:/secrets/postgres-connection}
      host: postgres # served by hostWorkers.postgres
      dataDir: /var/lib/postgresql/data
      service:
        stop: [kubectl, scale, statefulset/postgres, --replicas=0]
        start: [kubectl, scale, statefulset/postgres, --replicas=1]
      stanza: mind
      pgbackrestConfig: /secrets/pgbackrest.conf
      repository: hot
      schedules:
        full: { calendar: "daily 02:00", keepWithin: 30d, yearly: 7 }
      pitrWindow: 30d
      verify: { read: weekly, restore: monthly }
      freshness: 25h

    graph:
      driver: redis
      url: redis://falkordb:6379
      password: ${file:/secrets/falkordb-password}
      programs: { server: /opt/falkordb/redis-server, checkRdb: /opt/falkordb/redis-check-rdb }
      modules: [/opt/falkordb/falkordb.so]
      repository: hot
      schedules:
        scheduled: { calendar: hourly, keepWithin: 7d }
      applications: [mind-api]
      verify: { read: weekly, restore: monthly }
      freshness: 2h

    vectors:
      driver: qdrant
      url: http://qdrant:6333
      apiKey: ${file:/secrets/qdrant-key}
      collections: { include: [mind_memories] }
      repository: hot
      schedules:
        scheduled: { calendar: daily, keepWithin: 7d }
      applications: [mind-api]
      verify: { read: weekly, restore: monthly }
      freshness: 25h

  applications:
    mind-api: { type: kubernetes, workload: deployment/mind-api, namespace: mind-production }
