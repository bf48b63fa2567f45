# ResonantGenesis with PostgreSQL at a provider, where Holdfast has neither a superuser nor the server's files.
# A dump every 10 minutes feeds a warm standby in the second region. This follows docs/warm-standby.md.
# The other sources and the notifications are as in holdfast.yaml. Temporal and the control worker run outside both regions.

temporal: { address: temporal.resonant.internal:7233, namespace: holdfast }

repositories:
  primary: { type: s3, site: us-east-1, bucket: resonant-backups, region: us-east-1 }
  dr: { type: s3, site: us-west-2, bucket: resonant-backup-dr, region: us-west-2 }

hosts:
  api-west: { site: us-west-2 }

encryption:
  recipients: [age1thekeythatholdfastinitprints]
  breakGlass: age1akeywhoseidentityliesinasafe
  identityFile: /etc/holdfast/identity.txt
signing:
  keyId: resonant-1
  privateKeyFile: /etc/holdfast/resonant-1.pem
  publicKeys: { resonant-1: thePublicKeyThatHoldfastInitPrints }

servers:
  west:
    connection: ${file:/run/secrets/resonant-west-dsn}
    host: api-west # this worker survives the loss of us-east-1

sources:
  database:
    driver: postgres-logical
    connection: ${file:/run/secrets/resonant-dsn}
    repository: primary
    replicas: [dr]
    schedules:
      logical: { calendar: "every 10m" } # leaves 5 minutes of the RPO for the backup and the update
      verify: { calendar: "daily 03:30" }
    retention: { keepWithin: 6h, hourly: 168, daily: 30, weekly: 13 }
    objectives: { rpo: 15m, rto: 1h }
    freshness: 30m
    verify:
      checks:
        - { name: there are agents, sql: "select count(*) > 0 from agents" }
    warmStandby:
      server: west
      steps:
        - type: dns
          name: database-record
          traffic: { type: route53, zone: Z0EXAMPLE, record: db.resonantgenesis.xyz, recordType: CNAME }
          address: resonant.us-west-2.provider.example
        - { type: application, name: start-api-west, application: resonant-api-west, action: start }
        - {
            type: manual,
            name: stop-east,
            instructions: "Stop the database in us-east-1 in the provider's console, when it answers again",
          }

applications:
  resonant-api-west: { type: systemd, unit: resonant-api, host: api-west }

drills:
  promotion: { scope: warm-standby, source: database, schedule: { calendar: "monthly 3 06:00" } }
