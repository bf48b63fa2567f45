# ResonantGenesis: PostgreSQL with failover between two regions, a bucket, configuration, Vault and logs.
# A full backup every Sunday, incremental ones on the other days. Any moment of the last 7 days can be recovered. Files and
# configuration are backed up every day. This follows examples/resonant-genesis/README.md and docs/two-regions.md.
# Temporal and the control worker run outside both regions.

temporal: { address: temporal.resonant.internal:7233, namespace: holdfast }

repositories: # create each one once, which adds its id: holdfast repository init <name>
  primary: { type: s3, site: us-east-1, bucket: resonant-backups, region: us-east-1 }
  dr: { type: s3, site: us-west-2, bucket: resonant-backup-dr, region: us-west-2, storageClass: STANDARD_IA }

hosts: # the database nodes are in the sites of their failover group
  api-east: { site: us-east-1 }
  es-east: { site: us-east-1 }
  api-west: { site: us-west-2 }

encryption:
  recipients: [age1thekeythatholdfastinitprints]
  breakGlass: age1akeywhoseidentityliesinasafe
  identityFile: /etc/holdfast/identity.txt
signing:
  keyId: resonant-1
  privateKeyFile: /etc/holdfast/resonant-1.pem
  publicKeys: { resonant-1: thePublicKeyThatHoldfastInitPrints }

notifications: # P1 at once, P2 after 15 minutes, P3 after an hour, P4 after a day
  channels:
    pager: { type: pagerduty, routingKey: "${file:/etc/holdfast/pagerduty-key}" }
    chat: { type: slack, url: "${file:/etc/holdfast/slack-webhook}" }
    mail:
      type: email
      server: smtp.resonantgenesis.xyz:587
      from: Holdfast <holdfast@resonantgenesis.xyz>
      to: [operations@resonantgenesis.xyz]
      user: holdfast
      password: ${file:/etc/holdfast/smtp-password}
    customers:
      type: email
      audience: customers
      server: smtp.resonantgenesis.xyz:587
      from: ResonantGenesis <status@resonantgenesis.xyz>
      to: [announcements@resonantgenesis.xyz]
      user: holdfast
      password: ${file:/etc/holdfast/smtp-password}
    status-page: { type: webhook, url: "${file:/etc/holdfast/status-page-hook}", audience: customers }
  incidents: { unverified: P4 }
  contacts: [operations@resonantgenesis.xyz]

sources:
  database: # the cluster, with recovery to any moment of the last 7 days
    driver: postgres-physical
    connection: ${file:/run/secrets/resonant-dsn}
    host: db-east-a
    group: region
    stanza: resonant
    pgbackrestConfig: /etc/pgbackrest/us-east-1.conf # one file for each region, on every database node
    repository: primary
    replicas: [{ to: dr, pgbackrestConfig: /etc/pgbackrest/us-west-2.conf }]
    schedules:
      full: { calendar: "Sun 02:00", keepWithin: 90d }
      incremental: { calendar: "Mon-Sat 02:00", keepWithin: 30d }
      walSwitch: { calendar: hourly }
    pitrWindow: 7d
    barrier: true # so that a verification compares every row
    objectives: { rpo: 1h, rto: 4h }
    verify:
      read: weekly
      restore: monthly
      checks:
        - { name: there are agents, sql: "select count(*) > 0 from agents" }
    freshness: 25h

  database-dump: # with pg_dump: can be restored to any version, and a single database in place
    driver: postgres-logical
    connection: ${file:/run/secrets/resonant-dsn}
    group: region
    repository: primary
    replicas: [dr]
    schedules:
      logical: { calendar: "Sun 02:00", keepWithin: 90d }
    applications: [resonant-api]
    verify:
      restore: monthly
      checks:
        - { name: there are agents, sql: "select count(*) > 0 from agents" }
    freshness: 8d

  files: # uploads of users. S3 replicates them, and each backup checks that
    driver: bucket
    bucket: resonant-files
    region: us-east-1
    replication: { bucket: resonant-files-dr, region: us-west-2, within: 15m }
    repository: primary
    replicas: [dr]
    schedules:
      incremental: { calendar: "daily 03:00", keepWithin: 30d } # the first one is complete
    verify: { restore: monthly }
    freshness: 25h

  configuration:
    driver: files
    host: api-east
    root: /etc/resonant
    include: [/config.yaml, /nginx.conf, /docker-compose.yaml]
    gpg: { recipients: [backup@resonantgenesis.xyz] }
    applications: [resonant-api]
    repository: primary
    replicas: [dr]
    schedules:
      scheduled: { calendar: "daily 04:00", keepWithin: 90d }
    verify: { restore: monthly }
    freshness: 25h

  configuration-git: # the git repository: committed and pushed, without secrets
    driver: files
    host: api-east
    root: /srv/resonant/config
    git: { commit: true, push: origin, message: "Configuration backup {id}" }
    repository: primary
    replicas: [dr]
    schedules:
      scheduled: { calendar: "daily 04:00", keepWithin: 90d }
    freshness: 25h

  configuration-secrets: # the secrets of that repository, which must not be pushed
    driver: files
    host: api-east
    root: /srv/resonant/config
    include: [/secrets.yaml]
    secrets: { allow: [/secrets.yaml] }
    gpg: { recipients: [backup@resonantgenesis.xyz] }
    repository: primary
    replicas: [dr]
    schedules:
      scheduled: { calendar: "daily 04:00", keepWithin: 90d }
    freshness: 25h

  secrets: # Vault; choose how often
    driver: vault
    url: https://vault.resonant.internal:8200
    token: ${file:/run/secrets/vault-backup-token}
    sealKeys: [shares with operations, envelope in the safe] # a note for the operator of a restore; never a key
    scratch: # another Vault server, which cannot reach your databases
      url: https://vault-drill.resonant.internal:8200
      token: ${file:/run/secrets/vault-drill-token}
      restoredToken: ${file:/run/secrets/vault-restored-token}
      unsealKeys: ["${file:/run/keys/1}", "${file:/run/keys/2}", "${file:/run/keys/3}"]
    repository: primary
    replicas: [dr]
    schedules:
      scheduled: { calendar: "daily 04:00", keepWithin: 90d }
    verify: { restore: monthly }
    freshness: 25h

  logs: # Elasticsearch, with the script from docs/drivers/command.md
    driver: command
    host: es-east
    osUser: elasticsearch
    env: { ES_AUTH: "${file:/run/secrets/elastic}" }
    commands:
      backup: [/etc/holdfast/es, backup]
      restore: [/etc/holdfast/es, restore]
      verify: [/etc/holdfast/es, verify]
      counts: [/etc/holdfast/es, counts]
      fingerprint: [/etc/holdfast/es, fingerprint]
      cleanup: [/etc/holdfast/es, cleanup]
    repository: primary
    replicas: [dr]
    schedules:
      scheduled: { calendar: "daily 01:00", keepWithin: 30d } # choose when
    freshness: 25h

sets:
  site: # the cluster is restored in place on the primary site; update the DNS record by hand
    sources:
      - secrets
      - { name: configuration, after: [secrets] }
      - { name: database, after: [secrets] }
      - { name: files, after: [database] }
      - { name: logs, required: false }
    schedule: { calendar: "daily 05:00" }

applications:
  resonant-api: { type: systemd, unit: resonant-api, host: api-east }
  resonant-api-west: { type: systemd, unit: resonant-api, host: api-west }

failoverGroups:
  region:
    service: ResonantGenesis
    database:
      user: postgres
      password: ${file:/run/secrets/postgres-password}
      replicationUser: replicator
      replicationPassword: ${file:/run/secrets/replicator-password}
      slot: holdfast_west
      sslmode: require
    source: database
    primary: us-east-1
    sites:
      us-east-1: # Patroni replaces a lost server or zone; see docs/patroni.md
        address: 10.0.1.20 # the load balancer of the database
        nodes:
          - { host: db-east-a, address: 10.0.1.10 }
          - { host: db-east-b, address: 10.0.1.11 }
        dataDir: /var/lib/postgresql/15/main
        osUser: postgres
        patroni: &patroni { username: holdfast, password: "${file:/run/secrets/patroni-password}", tls: {} }
        supervisor: &systemd
          start: [systemctl, start, patroni]
          stop: [systemctl, stop, patroni]
          mask: [systemctl, mask, patroni]
          unmask: [systemctl, unmask, patroni]
      us-west-2: # a standby cluster
        address: 10.0.2.20
        nodes:
          - { host: db-west-a, address: 10.0.2.10 }
          - { host: db-west-b, address: 10.0.2.11 }
        dataDir: /var/lib/postgresql/15/main
        osUser: postgres
        patroni: *patroni
        supervisor: *systemd
    # A region's cloud API is lost with the region, so there is no fence command. If us-east-1 does not answer, an operator attests the
    # fence, and the workers on its nodes stop the old primary as soon as they return.
    fence: [{ type: stop-instance }]
    traffic:
      - type: route53 # AWS runs this API in us-east-1; see examples/resonant-genesis/README.md
        zone: Z0EXAMPLE
        record: api.resonantgenesis.xyz
        recordType: ALIAS
        aliasZone: { us-east-1: Z35SXDOTRQ7X7K, us-west-2: Z1H1FL5HABSF5 } # load balancers of each region
        values:
          us-east-1: alb.us-east-1.elb.amazonaws.com
          us-west-2: dr-alb.us-west-2.elb.amazonaws.com
    steps: # the rest of the region; holdfast plan region prints the whole plan
      before: # planned only, because a failed region cannot stop anything
        - {
            type: application,
            name: stop-api-east,
            application: resonant-api,
            action: stop,
            to: us-west-2,
            mode: planned,
          }
        - {
            type: application,
            name: stop-api-west,
            application: resonant-api-west,
            action: stop,
            to: us-east-1,
            mode: planned,
          }
      after:
        - type: parallel
          steps:
            - { type: application, name: start-api-west, application: resonant-api-west, action: start, to: us-west-2 }
            - { type: application, name: start-api-east, application: resonant-api, action: start, to: us-east-1 }
        - type: manual
          name: critical-paths
          instructions: Sign in, start an agent, and open an uploaded file
          timeout: 15m
    checks:
      - { http: "https://api.resonantgenesis.xyz/healthz" }
      - { sql: "select count(*) > 0 from agents" }
    objectives: { rto: 1h }
    maxLag: 15m # or an amount of WAL, like 256MB
    approvals: { count: 1, within: 30m }

scenarios:
  server-failure: { lose: nothing, rto: 5m, rpo: 0s }
  zone-failure: { rto: 15m, rpo: 0s }
  data-corruption: { lose: nothing, rto: 4h, rpo: 1h }
  planned-switch: { lose: nothing, rto: 1h, rpo: 0s } # a failover drill needs both regions
  region-failure:
    description: us-east-1 is unreachable
    lose: us-east-1
    rto: 1h
    rpo: 15m
    people: { ana: [], bo: [], cy: [mail] } # each with any channels that also get their questions
    questions:
      - { ask: "How do you verify the health of the DR region and the replication lag?", to: [ana, bo] }
      - { ask: "Who starts the failover, who approves it, and what is the rollback plan?", to: [ana] }
      - { ask: "Who updates the status page and notifies customers?", to: [cy] }

drills:
  restore-database:
    {
      scope: restore,
      source: database,
      from: random-time,
      scenario: data-corruption,
      schedule: { calendar: "monthly 2 06:00" },
    }
  restore-files: { scope: restore, source: files, scenario: data-corruption, schedule: { calendar: "monthly 2 08:00" } }
  restore-without-east:
    { scope: restore, source: database, scenario: region-failure, schedule: { calendar: "monthly 3 06:00" } }
  tabletop:
    {
      scope: tabletop,
      scenario: region-failure,
      schedule: { calendar: "quarterly 10 15:00" },
      notice: 7d,
      channels: [chat],
    }
  failover-test:
    {
      scope: failover,
      group: region,
      scenario: planned-switch,
      stay: 1h,
      schedule: { calendar: "Mar,Sep 15 15:00" },
      notice: 48h,
    }
  full-dr-drill: # serves a whole day from the DR region
    {
      scope: failover,
      group: region,
      scenario: planned-switch,
      stay: 24h,
      schedule: { calendar: "Jun 15 15:00" },
      notice: 7d,
    }
