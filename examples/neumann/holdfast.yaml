# Neumann: a Raft cluster of three nodes that archives its WAL.
# A snapshot every 10,000 entries, kept for a week; a full backup every day, kept for 30 days; a weekly off-site replica, kept for a
# year. The WAL is kept for recovery to any moment. This follows examples/neumann/README.md.
# The nodes archive their WAL with: archive_command = "holdfast --config /etc/holdfast.yaml wal push neumann-1 %p"

repositories: # create each one once, which adds its id: holdfast repository init <name>
  near: { type: s3, bucket: backups, prefix: neumann/, region: us-east-1 }
  offsite: { type: s3, bucket: backups-offsite, prefix: neumann/, region: us-west-2 }

encryption:
  recipients: [age1thekeythatholdfastinitprints]
  breakGlass: age1akeywhoseidentityliesinasafe
  identityFile: /etc/holdfast/identity.txt
signing:
  keyId: neumann-1
  privateKeyFile: /etc/holdfast/neumann-1.pem
  publicKeys: { neumann-1: thePublicKeyThatHoldfastInitPrints }

archives:
  neumann-1: { repository: near, keepWithin: 30d } # a restored cluster needs a new archive: neumann-2, with this one in wal.previousArchives

sources:
  neumann:
    driver: raft-cluster
    repository: near
    nodes:
      node1:
        url: http://node1:9090
        dataDir: /var/lib/neumann
        configDir: /etc/neumann
        shell: [ssh, holdfast@node1]
        service:
          {
            stop: [ssh, holdfast@node1, sudo systemctl stop neumann],
            start: [ssh, holdfast@node1, sudo systemctl start neumann],
          }
      node2:
        url: http://node2:9090
        dataDir: /var/lib/neumann
        configDir: /etc/neumann
        shell: [ssh, holdfast@node2]
        service:
          {
            stop: [ssh, holdfast@node2, sudo systemctl stop neumann],
            start: [ssh, holdfast@node2, sudo systemctl start neumann],
          }
      node3:
        url: http://node3:9090
        dataDir: /var/lib/neumann
        configDir: /etc/neumann
        shell: [ssh, holdfast@node3]
        service:
          {
            stop: [ssh, holdfast@node3, sudo systemctl stop neumann],
            start: [ssh, holdfast@node3, sudo systemctl start neumann],
          }
    owner: neumann:neumann
    provision: [/opt/neumann/bin/new-node, "{node}", "{addr}", "{dataDir}"] # your command that creates a machine and installs Neumann
    wal: { archive: neumann-1 }
    every: { entries: 10000 }
    keepSnapshots: 7d
    schedules:
      full: { calendar: "daily 02:00", keepWithin: 30d }
      retention: { calendar: "daily 03:00" }
    replicas:
      - { to: offsite, kinds: [full], newest: 1, wal: false, schedule: { calendar: "Sun 04:00" } } # without the WAL, which would be kept for a year, too
    retention:
      kinds: { snapshot: { keepWithin: 7d } }
      repositories: { offsite: { keepWithin: 365d } }
    scratch:
      start: [neumann, --data-dir, "{dataDir}", --config, "{configDir}/config.toml"]
      config: { config.toml: "[node]\nid = 1\n[[cluster.members]]\nid = 1\naddr = \"{addr}\"\n" }
    verify:
      restore: weekly
      checks:
        - { name: pages can be read, query: "SELECT COUNT(*) > 0 FROM pages", equals: "true" }
    freshness: 25h
    objectives: { rpo: 15m, rto: 4h } # reports 15 minutes without archived WAL, and a restore that takes over 4 hours
