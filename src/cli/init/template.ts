import { join } from 'node:path'

export interface TemplateParts {
  /** The directory of the configuration file. `file` is its base name. */
  folder: string
  file: string
  repositoryId: string
  recipient: string
  identityFile: string
  signingKeyFile: string
  publicKey: string
  keyId: string
  /** The YAML entries under `sources:`. */
  sources: string
}

/** Renders the holdfast.yaml that `init` writes: a valid configuration with commented examples of further options. */
export function renderConfigTemplate(parts: TemplateParts): string {
  const quoted = (text: string) => JSON.stringify(text)
  return `# Holdfast. docs/config.md explains every key, and holdfast doctor checks this file.
# Write secrets as references: \${env:NAME} or \${file:/path}.

temporal:
  address: 127.0.0.1:7233        # holdfast dev starts a server here
  namespace: default

repositories:
  hot:                           # where recovery points live
    type: folder
    path: ${quoted(join(parts.folder, 'repository'))}
    id: ${parts.repositoryId}   # writes are refused if the folder has another ID, or none
#  hot:                          # the same on S3 or a compatible server; then run: holdfast repository init hot
#    type: s3
#    bucket: backups
#    region: eu-central-1
#    endpoint: https://s3.example.com     # leave it out for AWS
#    accessKeyId: \${env:AWS_ACCESS_KEY_ID}
#    secretAccessKey: \${env:AWS_SECRET_ACCESS_KEY}

encryption:
  recipients: [${parts.recipient}]
  identityFile: ${quoted(parts.identityFile)}   # verification and restores need it
#  breakGlass: age1…             # a second identity for a safe; it can read everything too

signing:
  keyId: ${parts.keyId}
  privateKeyFile: ${quoted(parts.signingKeyFile)}
  publicKeys:
    ${parts.keyId}: ${quoted(parts.publicKey)}

sources:
${parts.sources}
  holdfast-config:               # this file itself
    driver: files                # any folder; files that look like secrets are left out
    root: ${quoted(parts.folder)}
    include: [${quoted(`/${parts.file}`)}]
    repository: hot
    schedules:
      scheduled: { calendar: "daily 04:00" }
      retention: { calendar: "daily 05:00" }
    verify: { restore: weekly }

#  orders-physical:              # the whole cluster by pgBackRest, including any moment in between. Without pgBackRest: driver postgres-basebackup
#    driver: postgres-physical
#    connection: \${env:ORDERS_DSN}
#    host: db1                   # on that host: holdfast worker --roles host:db1
#    stanza: orders
#    pgbackrestConfig: /etc/pgbackrest.conf
#    repository: hot
#    schedules:
#      full:        { calendar: "Sun 02:00", retention: 90d, yearly: 7 }
#      incremental: { calendar: "Mon-Sat 02:00", retention: 30d }
#      walSwitch:   { calendar: "hourly" }
#    pitrWindow: 7d              # how far back any moment can be restored: docs/retention.md

#failoverGroups:                 # a primary and its standby: see docs/pair.md
`
}
