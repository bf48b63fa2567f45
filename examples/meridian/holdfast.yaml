# Meridian: a RocksDB folder that one program has open, on one machine.
# A checkpoint every night, verified at once. Keeps the newest 7, and the newest 10 incremental ones.
# This follows examples/meridian/README.md.

repositories: # create each one once, which adds its id: holdfast repository init <name>
  backups:
    type: folder
    path: /home/meridian/.meridian/backups # create it first: install -d -m 700
    limit: { warn: 100GB }

encryption:
  recipients: [age1thekeythatholdfastinitprints]
  identityFile: /home/meridian/.config/holdfast/identity.txt
signing:
  keyId: meridian-1
  privateKeyFile: /home/meridian/.config/holdfast/meridian-1.pem
  publicKeys: { meridian-1: thePublicKeyThatHoldfastInitPrints }

notifications:
  channels:
    desktop: { type: ntfy, url: "${file:/home/meridian/.config/holdfast/ntfy-topic}" } # such as https://ntfy.sh/a-name-that-nobody-guesses

access:
  importDirs: [/home/meridian/.meridian/backups]
  restoreDirs: [/home/meridian/restored]

sources:
  meridian:
    driver: rocksdb
    host: meridian
    path: /home/meridian/.meridian/data
    repository: backups
    checkpoint: # how the store creates a checkpoint; by default ldb does
      command: [meridian, checkpoint, "{path}", "{checkpoint}"]
    storeVersion: { name: meridian, command: [meridian, --version] }
    service:
      stop: [systemctl, --user, stop, meridian]
      start: [systemctl, --user, start, meridian]
    autoVerify: true
    schedules:
      scheduled: { calendar: "daily 02:00", keepLast: 7 }
      incremental: { calendar: "every 6h", keepLast: 10 } # choose how often
    verify:
      checks:
        - { name: it knows its schema, get: schema_version, equals: "2" }
    migrations:
      v3: { run: [meridian, migrate, --to, "{schemaVersion}"], check: [meridian, check] }
    freshness: 48h
    sizeLimit: 100GB
