/** Tests which retained recovery points the status reports as lacking a program or an extension. */
import { expect, it } from 'vitest'
import type { Manifest } from '../../../../src/core/records/schemas.ts'
import { summarizePoint } from '../../../../src/repository/catalog/point-summary.ts'
import { findMissingPrograms } from '../../../../src/monitoring/status/missing-programs.ts'
import type { WorkerPrograms } from '../../../../src/temporal/worker-programs.ts'
import { manifestOf } from '../../../support/catalog.ts'
import { configOf } from '../../../support/notifications.ts'

const config = configOf(
  '{}',
  `{ orders: { driver: postgres-logical, connection: x, repository: hot },
     pinned: { driver: postgres-logical, connection: x, repository: hot, binDir: /opt/pg/bin/ },
     etc: { driver: files, root: /etc, host: web, repository: hot } }`,
)
const postgres = (version: string, ...extensions: string[]) => ({
  folder: `/pg/${version}`,
  version,
  server: true,
  extensions,
})
const worker = (more: Partial<WorkerPrograms>): WorkerPrograms => ({
  ...{ machine: 'one', isData: true, hosts: [], installations: [], missing: [], missingBySource: {} },
  ...more,
})
const find = (source: string, manifest: Partial<Manifest>, ...workers: WorkerPrograms[]) =>
  findMissingPrograms(
    config,
    [summarizePoint(manifestOf(source, '20200101_000000_manual', [], manifest), [], [])],
    workers,
  ).flatMap(({ names }) => names)
const versions = { postgresql: '14.5 (Debian)', pg_dump: '15.2', 'extension postgis': '3.2' }

it('a dump needs the version of its pg_dump or a later one', () => {
  expect(find('orders', { versions }, worker({ installations: [postgres('18.1', 'postgis')] }))).toEqual([])
  expect(find('orders', { versions }, worker({ installations: [postgres('14.9', 'postgis')] }))).toEqual([
    'PostgreSQL 15 or newer',
  ])
})

it('a physical backup needs its own major version, also after its source was removed', () => {
  const manifest = { driver: 'postgres-physical', versions: { postgresql: '14.5' } }
  expect(find('retired', manifest, worker({ installations: [postgres('18.1')] }))).toEqual(['PostgreSQL 14'])
  expect(find('retired', manifest, worker({ installations: [{ ...postgres('14.9'), server: false }] }))).toEqual([
    'PostgreSQL 14',
  ])
  expect(find('retired', manifest, worker({ installations: [postgres('14.9')] }))).toEqual([])
})

it('an extension must be in the installation that a restore selects', () => {
  const installations = [postgres('16.1'), postgres('18.1', 'postgis')]
  expect(find('orders', { versions }, worker({ installations }))).toEqual(['the extension postgis for PostgreSQL 16'])
})

it("a provider's extension is not needed, because a restore leaves it out", () => {
  const consistency = { time: '2020-01-01T00:00:00Z', providerOnly: ['extension postgis'] }
  expect(find('orders', { versions, consistency }, worker({ installations: [postgres('16.1')] }))).toEqual([])
})

it('a configured binDir serves only its own source', () => {
  const installations = [{ ...postgres('16.1', 'postgis'), folder: '/opt/pg/bin', isConfigured: true as const }]
  expect(find('pinned', { versions }, worker({ installations }))).toEqual([])
  expect(find('orders', { versions }, worker({ installations }))).toEqual(['PostgreSQL 15 or newer'])
})

it('one worker with the software is enough, if it restores that source', () => {
  const installations = [postgres('16.1', 'postgis')]
  expect(find('orders', { versions }, worker({}), worker({ installations }))).toEqual([])
  expect(
    find('orders', { versions }, worker({}), worker({ installations, isData: false, hosts: ['web'] })),
  ).toHaveLength(1)
})

it('reports the programs of a driver, and those that only a recovery point needs', () => {
  const web = worker({ hosts: ['web'], missing: ['gpg', 'pgbackrest'], missingBySource: { etc: ['tar'] } })
  expect(find('etc', { driver: 'files' }, web)).toEqual(['tar'])
  expect(find('etc', { driver: 'files', artifacts: [{ inner: 'gpg' } as never] }, web)).toEqual(['gpg', 'tar'])
})

it('reports nothing if no worker of the source has reported its programs', () => {
  expect(find('etc', { versions }, worker({}))).toEqual([])
})
