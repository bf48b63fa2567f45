# MNX on a developer's machine: the event log every day, the whole database every week. Keeps both for a week.

repositories: # create each one once, which adds its id: holdfast repository init <name>
  local: { type: folder, path: /srv/mnx-backups }

encryption:
  recipients: [age1thekeythatholdfastinitprints]
  identityFile: /etc/holdfast/identity.txt
signing:
  keyId: dev-1
  privateKeyFile: /etc/holdfast/dev-1.pem
  publicKeys: { dev-1: thePublicKeyThatHoldfastInitPrints }

sources:
  nexus-eventlog: # event log, outbox and watermarks, which can be restored alone
    driver: postgres-logical
    connection: ${env:NEXUS_DSN}
    repository: local
    schemas: [event_core]
    schedules:
      logical: { calendar: "daily 02:00", keepWithin: 7d }
    freshness: 25h

  nexus: # everything
    driver: postgres-logical
    connection: ${env:NEXUS_DSN}
    repository: local
    events: {} # an event store with the default table names; to restore single lenses, copy them from holdfast.yaml
    schedules:
      logical: { calendar: "Sun 02:30", keepWithin: 7d }
    freshness: 8d
