# The schedules in this file replace the CronJobs backup-postgres, backup-falkordb and backup-qdrant.
# examples/mind-v5/holdfast.yaml has the rest of this system: NATS, Temporal, Vault and notifications.
apiVersion: v1
kind: ConfigMap
metadata:
  name: holdfast
data:
  holdfast.yaml: |
    temporal: { address: temporal-frontend.temporal:7233, namespace: holdfast }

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

    access: { tokensFile: /var/lib/holdfast/tokens.json, sessionsDir: /var/lib/holdfast/sessions }

    sources:
      postgres:
        driver: postgres-physical
        connection: ${file:/secrets/postgres-connection}
        host: postgres # served by postgres-worker.yaml
        stanza: mind
        pgbackrestConfig: /secrets/pgbackrest.conf
        scratchDir: /var/lib/holdfast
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
        scratchDir: /var/lib/holdfast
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
        scratchDir: /var/lib/holdfast
        repository: hot
        schedules:
          scheduled: { calendar: daily, keepWithin: 7d }
        applications: [mind-api]
        verify: { read: weekly, restore: monthly }
        freshness: 25h

    applications:
      mind-api: { type: kubernetes, workload: deployment/mind-api, namespace: mind-production }
