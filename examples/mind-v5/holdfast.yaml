# Mind v5: six stores behind one event-sourced application on Kubernetes.
# PostgreSQL can be recovered to any moment of the last 30 days, and one dump a year is kept for 7 years. The graph and the
# streams are backed up every hour, the rest every day. This follows examples/mind-v5/README.md.

temporal: { address: temporal.mind.internal:7233, namespace: holdfast }

repositories: # create each one once, which adds its id: holdfast repository init <name>
  hot: { type: s3, bucket: mind-backups-production, region: us-east-1, storageClass: STANDARD_IA }

encryption:
  recipients: [age1thekeythatholdfastinitprints]
  breakGlass: age1akeywhoseidentityliesinasafe
  identityFile: /etc/holdfast/identity.txt
signing:
  keyId: mind-1
  privateKeyFile: /etc/holdfast/mind-1.pem
  publicKeys: { mind-1: thePublicKeyThatHoldfastInitPrints }

notifications:
  channels:
    pager: { type: pagerduty, routingKey: "${file:/run/secrets/pagerduty-key}" }
    db-ops: { type: slack, url: "${file:/run/secrets/slack-db-ops}" }
    platform: { type: slack, url: "${file:/run/secrets/slack-platform}" }

sources:
  postgres: # events, memories, decisions
    driver: postgres-physical
    connection: ${file:/run/secrets/mind-dsn}
    host: postgres
    dataDir: /var/lib/postgresql/data/pgdata
    service: # the worker runs in its own pod, with the same volume
      stop: [kubectl, scale, statefulset/postgres, --replicas=0, -n, mind-production]
      start: [kubectl, scale, statefulset/postgres, --replicas=1, -n, mind-production]
    stanza: mind
    pgbackrestConfig: /etc/pgbackrest/pgbackrest.conf
    repository: hot
    schedules:
      full: { calendar: "daily 02:00", keepWithin: 30d }
    pitrWindow: 30d
    applications: [mind-api] # stopped during a restore in place
    barrier: true # so that a verification compares every row
    verify:
      read: weekly
      restore: monthly
      checks:
        - { name: there are events, sql: "select count(*) > 0 from events" }
    freshness: 25h

  postgres-yearly: # a dump loads into later versions of PostgreSQL; a physical backup needs the version that wrote it
    driver: postgres-logical
    connection: ${file:/run/secrets/mind-dsn}
    repository: hot
    schedules:
      logical: { calendar: "monthly 1 03:00", keepLast: 1, yearly: 7 }
    verify: { restore: monthly }
    freshness: 32d

  graph: # FalkorDB: the causal graph
    driver: redis
    url: redis://falkordb:6379
    password: ${file:/run/secrets/falkordb-password}
    programs: { server: /opt/falkordb/redis-server, checkRdb: /opt/falkordb/redis-check-rdb }
    modules: [/opt/falkordb/falkordb.so]
    repository: hot
    schedules:
      scheduled: { calendar: hourly, keepWithin: 7d }
    applications: [mind-api]
    verify:
      read: weekly
      restore: monthly
      checks:
        - { name: the graph has nodes, graph: mind_causal, cypher: "MATCH (n) RETURN count(n) > 0" }
    freshness: 2h

  vectors: # Qdrant: embeddings
    driver: qdrant
    url: http://qdrant:6333
    apiKey: ${file:/run/secrets/qdrant-key}
    collections: { include: [mind_memories] }
    export: { batchSize: 1000 }
    repository: hot
    schedules:
      scheduled: { calendar: daily, keepWithin: 7d }
    applications: [mind-api]
    verify:
      read: weekly
      restore: monthly
      checks:
        - { name: there are memories, collection: mind_memories, atLeast: 1 }
    freshness: 25h

  streams: # NATS JetStream, with consumers and their positions
    driver: nats
    servers: [nats://nats:4222]
    credentials: ${file:/run/secrets/holdfast.creds}
    streams: { include: ["*"] }
    repository: hot
    schedules:
      scheduled: { calendar: hourly, keepWithin: 3d }
    applications: [mind-api]
    verify:
      read: weekly
      restore: monthly
      checks:
        - { name: there are events, stream: MIND_EVENTS }
    freshness: 2h

  workflows: # the namespace of the application's own workflows
    driver: temporal
    address: temporal.mind.internal:7233
    namespace: mind
    repository: hot
    schedules:
      scheduled: { calendar: daily, keepWithin: 30d }
    verify: { read: weekly, restore: monthly }
    freshness: 25h

  secrets: # Vault
    driver: vault
    url: https://vault:8200
    token: ${file:/run/secrets/vault-backup-token}
    tls: { caFile: /etc/holdfast/vault-ca.pem }
    sealKeys: [shares with the platform team, envelope in the safe] # a note for the operator of a restore; never a key
    scratch: # another Vault server, which cannot reach your databases
      url: https://vault-drill:8200
      token: ${file:/run/secrets/vault-drill-token}
      restoredToken: ${file:/run/secrets/vault-restored-token}
      unsealKeys: ["${file:/run/keys/1}", "${file:/run/keys/2}", "${file:/run/keys/3}"]
      tls: { caFile: /etc/holdfast/vault-ca.pem }
    repository: hot
    schedules:
      scheduled: { calendar: daily, keepWithin: 90d }
    verify: { read: weekly, restore: monthly }
    freshness: 25h

sets:
  everything:
    sources:
      - secrets
      - { name: postgres, after: [secrets] }
      - { name: streams, after: [postgres] }
      - { name: graph, after: [postgres] }
      - { name: vectors, after: [postgres] }
      - { name: workflows, after: [streams, graph, vectors] }
    schedule: { calendar: "daily 05:00" }

applications:
  mind-api: { type: kubernetes, workload: deployment/mind-api, namespace: mind-production }

projections:
  replay: # to run it: holdfast projection rebuild replay
    rebuild: http://mind-api:8000/v1/admin/events/replay
    body: { from_sequence: 0, projections: [causal_graph, memories, patterns] }
    token: ${file:/run/secrets/mind-admin-token}
    status: { url: "http://mind-api:8000/v1/admin/events/replay/status" }

drills: # both restore to scratch instances; for the result: holdfast drill list
  monthly-restore: { scope: restore, source: postgres, from: random-time, schedule: { calendar: "monthly 2 06:00" } }
  full-dr-test: { scope: restore, set: everything, schedule: { calendar: "quarterly 15 06:00" } }
