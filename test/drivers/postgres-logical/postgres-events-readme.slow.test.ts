/** Tests the configuration example and the manual restore commands in the driver's README. */
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { eventStoreContents, fillEventStore } from '../../../scripts/sources/event-store.ts'
import { type Cluster, createCluster, POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import { sourceSchema } from '../../../src/config/schema.ts'
import { applicationSchema, projectionSchema } from '../../../src/applications/config.ts'
import { run } from '../../../src/util/process/run.ts'
import { nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { eventsConfig } from '../../support/events.ts'
import { openLogicalSource } from '../../support/logical-cases.ts'

const readme = await readFile('docs/drivers/event-store.md', 'utf8')
const block = (language: string) => new RegExp(`\`\`\`${language}\n([^]*?)\`\`\``).exec(readme)?.[1] ?? ''

describe('the README of the event store', () => {
  let cluster: Cluster
  let repository: Repository
  let dir: string
  beforeAll(async () => {
    cluster = await createCluster({ dbname: 'store' })
    repository = await openRepository()
    dir = await mkdtemp(join(tmpdir(), 'hfe-'))
  })
  afterAll(async () => {
    await cluster?.destroy()
    if (repository) await rm(repository.dir, { recursive: true, force: true })
    if (dir) await rm(dir, { recursive: true, force: true })
  })

  it('has a valid configuration example that matches the defaults', () => {
    const { sources, applications, projections } = parse(block('yaml')) as Record<string, Record<string, object>>
    const source = sourceSchema.parse(sources?.['nexus'])
    const { lenses: _, otherTables: __, ...names } = eventsConfig().events ?? {}
    expect(source).toMatchObject({
      driver: 'postgres-logical',
      events: { ...names, baseline: { run: ['make', 'baseline'] } },
    })
    expect(applicationSchema.parse(applications?.['services'])).toMatchObject({ type: 'command' })
    expect(projectionSchema.parse(projections?.['rel'])).toMatchObject({ watermark: { source: 'nexus' } })
  })

  it('has commands that restore the schema, event log, watermarks, a lens and the event sequence', async () => {
    await fillEventStore(cluster, 'store', 30)
    const manifest = await takePoint(
      openLogicalSource(eventsConfig(), cluster.connection('store')),
      repository,
      nextRequest(),
    )
    for (const { part, key } of manifest.artifacts) {
      const chunks: Buffer[] = []
      for await (const chunk of await repository.store.get(key)) chunks.push(Buffer.from(chunk as Buffer))
      await writeFile(join(dir, `${part}.zst.age`), Buffer.concat(chunks))
    }
    await writeFile(join(dir, 'key.txt'), await readFile(repository.identity.file))
    const env = {
      PGHOST: cluster.address,
      PGPORT: String(cluster.port),
      PGUSER: cluster.user,
      PATH: `${POSTGRES_BIN}:${process.env['PATH']}`,
    }
    await run({ program: 'sh', args: ['-e', '-c', block('sh')], cwd: dir, env })
    const before = await eventStoreContents(cluster, 'store')
    const after = await eventStoreContents(cluster, 'nexus')
    for (const table of Object.keys(before))
      expect(after[table], table).toEqual(
        /^(event_core|lens_rel)/.test(table) ? before[table] : expect.stringMatching(/^0 /),
      )
    const [next] = await cluster.query(`select nextval('event_core.event_log_global_seq_seq')::int as n`, 'nexus')
    expect(next).toEqual({ n: 31 })
  })
})

it.each([
  ['tables', { events: {}, tables: ['event_core.outbox'] }],
  ['parts', { parts: ['database', 'lenses'] }],
  ['parts', { events: {}, parts: ['eventlog'] }],
  ['verify', { verify: { checks: [{ run: ['true'] }] } }],
])('rejects %s if it does not fit the presence of the section events', (key, settings) => {
  const { error } = sourceSchema.safeParse({
    driver: 'postgres-logical',
    connection: '${env:UNUSED}',
    repository: 'hot',
    ...settings,
  })
  expect(error?.issues.map(({ path }) => path)).toEqual([[key]])
})
