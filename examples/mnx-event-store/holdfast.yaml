# MNX in production: an event store on PostgreSQL, its lenses and its configuration.
# A backup every night, kept for 30 days, and one a week for a year. Any moment of the last month can be recovered. Back up the
# configuration on every deployment: holdfast backup configuration --description "deploy v1.2.3".
# This follows docs/plans/mnx-event-store.md. holdfast.development.yaml is for developers.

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
    repository: near
    replicas: [far]
    events:
      table: event_core.event_log
      sequence: global_seq
      outbox: { table: event_core.outbox, sequence: global_seq }
      watermarks: { table: event_core.projector_watermarks, projector: projector_name, sequence: last_processed_seq }
      lenses:
        lens_rel: { projector: rel, projection: rel }
        lens_sem: { projector: sem, projection: sem }
        lens_graph: { projector: graph, projection: graph }
        lens_emo: { projector: emo, projection: emo }
      baseline: { run: [make, baseline], cwd: /srv/mnx }
    schedules:
      logical: { calendar: "daily 02:00", retention: 30d, weekly: 52 }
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
    pgbackrestConfig: /etc/pgbackrest/pgbackrest.conf # its repo2 is in another region
    repository: near
    schedules:
      full: { calendar: "daily 01:00", retention: 30d, weekly: 52 }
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

projections:
  rel: { rebuild: "http://localhost:8081/v1/admin/projectors/rel/rebuild", body: { world_id: all, from_global_seq: 0 }, host: mnx-app }
  sem: { rebuild: "http://localhost:8081/v1/admin/projectors/sem/rebuild", body: { world_id: all, from_global_seq: 0 }, host: mnx-app }
  graph: { rebuild: "http://localhost:8081/v1/admin/projectors/graph/rebuild", body: { world_id: all, from_global_seq: 0 }, host: mnx-app }
  emo: { rebuild: "http://localhost:8081/v1/admin/projectors/emo/rebuild", body: { world_id: all, from_global_seq: 0 }, host: mnx-app }
