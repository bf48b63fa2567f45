import { tmpdir } from 'node:os'
import { expect, it } from 'vitest'
import { parseConfig } from '../../../../src/config/load.ts'
import { formatRepositoryLocation } from '../../../../src/repository/stores/registry.ts'
import { findSourcesWithoutRemoteCopy } from '../../../../src/monitoring/status/storage-locations.ts'

const configWith = (source: string) =>
  parseConfig(
    `
repositories:
  disk: { type: folder, path: ${tmpdir()} }
  missing: { type: folder, path: /nonexistent/backups }
  minio: { type: s3, bucket: backups, prefix: prod, endpoint: "http://key:secret@127.0.0.1:9000" }
  aws: { type: s3, bucket: backups }
  vault: { type: ssh, host: vault.example.com, user: backup, port: 2222, path: /srv }
archives: { wal: { repository: disk } }
encryption: { recipients: [age1x] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: { orders: { ${source} } }
`,
    'holdfast.yaml',
  )

it.each([
  ['driver: files, root: /etc, repository: disk', true],
  ['driver: files, root: /etc, repository: disk, replicas: [minio]', true],
  ['driver: files, root: /etc, repository: disk, replicas: [vault]', false],
  ['driver: files, root: /etc, repository: aws', false],
  ['driver: files, root: /etc, repository: missing', false],
  ['driver: postgres-logical, connection: "host=/run/postgresql", repository: disk', true],
  ['driver: postgres-logical, connection: "postgres://localhost/shop", repository: disk', true],
  ['driver: postgres-logical, connection: "host=127.example.com", repository: disk', false],
  ['driver: postgres-logical, connection: "${env:HOLDFAST_UNSET}", repository: disk', false],
  ['driver: postgres-logical, connection: "hostaddr=203.0.113.9", repository: disk', false],
  ['driver: postgres-logical, connection: "host=db.example.com hostaddr=127.0.0.1", repository: disk', true],
  [
    'driver: postgres-physical, engine: basebackup, wal: { archive: wal }, connection: user=a, nodes: [{ host: a, address: 203.0.113.9 }], repository: disk',
    false,
  ],
  ['driver: redis, url: "redis://127.0.0.1:6379", repository: disk', true],
  ['driver: redis, url: "redis://cache.example.com", repository: disk', false],
])('decides whether all backups are on the machine of the data for { %s }', async (source, isLocal) => {
  expect(await findSourcesWithoutRemoteCopy(configWith(source))).toEqual(isLocal ? ['orders'] : [])
})

it('formats the locations of repositories without credentials', () => {
  const { repositories } = configWith('driver: files, root: /etc, repository: disk')
  expect(Object.values(repositories).slice(2).map(formatRepositoryLocation)).toEqual([
    's3://backups/prod at 127.0.0.1:9000',
    's3://backups',
    'ssh://vault.example.com:2222/srv',
  ])
})
