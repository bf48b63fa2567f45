# MNX in production: an event store on PostgreSQL with pgvector and Apache AGE, its lenses and its configuration.
# A backup every night, kept for 30 days, and one a week for a year. Any moment of the last month can be recovered. Back up the
# configuration on every deployment: holdfast backup configuration --description "deploy v1.2.3".
# This follows examples/mnx-event-store/README.md. holdfast.development.yaml is for developers.

temporal: { address: temporal.mnx.internal:7233, namespace: holdfast }

repositories: # create each one once, which adds its id: holdfast repository init <name>
  near: { type: s3, bucket: mnx-backups, region: eu-central-1 }
  far: { type: s3, bucket: mnx-backups-far, region: eu-west-1 } # in another region

encryption:
  recipients: [age1thekeythatholdfastinitprints]
  breakGlass: age1akeywhoseidentityliesinasafe
  identityFile: /etc/holdfast/identity.txt
signing:
  keyId: mnx-1
  privateKeyFile: /etc/holdfast/mnx-1.pem
  publicKeys: { mnx-1: thePublicKeyThatHoldfastInitPrints }

sources:
  nexus: # event log, outbox, watermarks, lenses and schema, all from one moment
    driver: postgres-logical
    connection: ${file:/run/secrets/nexus-backup-dsn} # a role that may only read
    rolePasswords: false # only a superuser can read them
    restore: { connection: "${file:/run/secrets/nexus-restore-dsn}" } # a superuser, for restores in place
    repository: near
    replicas: [far]
    walSource: nexus-wal # for the events since the last dump
    events:
      table: event_core.event_log
      sequence: global_seq
      outbox: { table: event_core.outbox, sequence: global_seq }
      watermarks: { table: event_core.projector_watermarks, projector: projector_name, sequence: last_processed_seq }
      lenses:
        lens_rel: { projector: projector_rel, projection: rel }
        lens_sem: { projector: projector_sem, projection: sem }
        # Each world and branch has an AGE graph in its own schema. Add "emo_*" once there are EMO graphs.
        lens_graph: { projector: graph-projector, projection: graph, schemas: [lens_graph, "g_*"] }
        lens_emo: { projector: [projector_rel, projector_sem], projection: [rel, sem] } # has no projector of its own
      # A restore warns about all further tables. List those that are not derived from events: otherTables: [event_core.dead_letter_queue]
      baseline: { run: [make, baseline], cwd: /srv/mnx }
    schedules:
      logical: { calendar: "daily 02:00", keepWithin: 30d, weekly: 52 }
    windows: { open: ["daily 02:00-05:00"] } # the maintenance window
    applications: [services]
    verify:
      read: daily
      restore: weekly
      checks:
        - { name: there are events, sql: "select count(*) > 0 from event_core.event_log" }
    freshness: 25h

  nexus-wal: # the same cluster, for recovery to any moment
    driver: postgres-physical
    connection: ${file:/run/secrets/nexus-physical-dsn}
    host: nexus-db
    stanza: nexus
    pgbackrestConfig: /etc/pgbackrest/pgbackrest.conf
    replicas: [{ to: far, pgbackrestConfig: /etc/pgbackrest/far.conf }] # a backup of its own in the other region
    repository: near
    schedules:
      full: { calendar: "daily 01:00", keepWithin: 30d, weekly: 52 }
    windows: { open: ["daily 01:00-05:00"] }
    pitrWindow: 30d
    verify: { restore: weekly }
    freshness: 25h

  configuration: # no schedule: every deployment backs it up
    driver: files
    host: mnx-app
    root: /srv/mnx
    include: [/env.example, /env.production, infra, schemas]
    repository: near
    replicas: [far]
    retention: { keepWithin: 30d, weekly: 52 }
    verify: { restore: weekly }

sets:
  system: # everything together
    sources: [nexus, { name: configuration, required: false }]
    schedule: { calendar: "Sun 04:00" }

applications:
  services:
    type: command
    host: mnx-app
    stop: [docker, compose, --project-directory, /srv/mnx, stop]
    start: [docker, compose, --project-directory, /srv/mnx, start]
    running: [sh, -c, "docker compose --project-directory /srv/mnx ps --quiet --status running | grep -q ."]

# The endpoint takes one world and branch per request, and answers before it rebuilds. The watermarks show when a rebuild is done, so the
# worker on mnx-app also needs the connection of nexus.
projections:
  rel:
    host: mnx-app
    rebuild: http://localhost:8081/v1/admin/projectors/rel/rebuild
    body: { world_id: "{world_id}", branch: "{branch}", from_global_seq: 0, clear_existing: true }
    watermark: { source: nexus, projector: projector_rel, per: [world_id, branch] }
  sem:
    host: mnx-app
    rebuild: http://localhost:8081/v1/admin/projectors/sem/rebuild
    body: { world_id: "{world_id}", branch: "{branch}", from_global_seq: 0, clear_existing: true }
    watermark: { source: nexus, projector: projector_sem, per: [world_id, branch] }
  graph:
    host: mnx-app
    rebuild: http://localhost:8081/v1/admin/projectors/graph/rebuild
    body: { world_id: "{world_id}", branch: "{branch}", from_global_seq: 0, clear_existing: true }
    watermark: { source: nexus, projector: graph-projector, per: [world_id, branch] }
