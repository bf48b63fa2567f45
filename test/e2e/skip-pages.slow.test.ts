/**
 * Takes deltas that skip pages with a real worker, and checks what happens when a later backup finds that they were
 * wrong.
 */
import { afterAll, beforeAll, expect, it } from 'vitest'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../src/config/load.ts'
import { INCIDENT_KINDS } from '../../src/contract/notify.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { healthIncidents } from '../../src/monitoring/notify/incidents.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { holdfast, refusal } from '../support/cli.ts'
import { updateInvisibly } from '../support/differential-dump.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'

let cluster: Cluster
let stack: SourceStack
const cli = async (...args: string[]) => (await holdfast(['--config', stack.configFile, ...args])).stdout

beforeAll(async () => {
  cluster = await createCluster()
  await cluster.query(`create extension pg_surgery;
    create table t with (fillfactor = 50) as select n, md5(n::text) as note from generate_series(1, 150000) n`)
  await cluster.query('create database blog template postgres')
  const config = { connection: '${env:SHOP}', autoVerify: false }
  const sample = { driver: 'postgres-logical', config, env: { SHOP: cluster.connection() }, close: async () => {} }
  const blog = {
    ...sample,
    config: { ...config, connection: '${env:BLOG}' },
    env: { BLOG: cluster.connection('blog') },
  }
  stack = await openSourceStack({
    shop: async () => sample as unknown as SampleSource,
    blog: async () => blog as unknown as SampleSource,
  })
})
afterAll(async () => {
  await stack?.close()
  await cluster?.destroy()
})

it('raises a P1, marks the deltas for good and stops skipping if a page that looked unchanged has other rows', async () => {
  const backUp = (more = {}) => stack.run('backup', { source: 'shop', ...more })
  const full = await backUp()
  await updateInvisibly(cluster.query, 't', `note = 'hidden'`, 'n = 77')
  const wrong = await backUp()
  expect(await cli('point', 'show', 'shop', wrong.id)).toMatch(
    /read .* from the server, and skipped \d+ unchanged pages/,
  )

  const found = await backUp({ kind: 'full' })
  const text = `${found.id} found changes to public.t in pages that looked unchanged, so the deltas of ${full.id} may lack them`
  expect(found).toMatchObject({ outcome: 'degraded', warnings: [{ message: expect.stringContaining(text) }] })
  const later = await backUp({ verify: 'full' })
  expect(later.parents).toEqual([found.id])
  expect(await cli('point', 'show', 'shop', later.id)).toContain(`skipping pages is turned off: ${text}`)

  expect((await refusal(['--config', stack.configFile, 'verify', 'shop', wrong.id])).message).toContain(
    'pages that looked unchanged',
  )
  const { points }: { points: PointSummary[] } = JSON.parse(await cli('point', 'list', 'shop', '--json'))
  expect(points.filter(({ verification }) => verification?.ok === false)).toMatchObject([
    { id: wrong.id, verified: false },
  ])
  const overview: Overview = JSON.parse(await cli('status', '--json'))
  const incident = healthIncidents(overview, await loadConfig(stack.configFile), new Map()).find(
    ({ id }) => id === 'pages/shop',
  )
  expect(incident && INCIDENT_KINDS[incident.kind]).toBe('P1')
  expect(incident?.text.summary).toContain(text)
})

it('has the same consequences if the sample of a delta finds the page', async () => {
  const backUp = (more = {}) => stack.run('backup', { source: 'blog', ...more })
  const full = await backUp()
  // The first delta checks page 0, and the second page 1.
  await updateInvisibly((sql) => cluster.query(sql, 'blog'), 't', `note = 'hidden'`, `ctid = '(1,1)'`)
  const wrong = await backUp()
  const found = await backUp({ verify: 'full' })
  const text = `${found.id} found changes to public.t in pages that looked unchanged, so the deltas of ${full.id} may lack them`
  expect(found).toMatchObject({
    outcome: 'degraded',
    parents: [full.id],
    warnings: [{ message: text }],
    verification: { ok: true },
  })

  const next = await backUp()
  const later = await backUp()
  expect([next.parents, later.parents]).toEqual([undefined, [next.id]])
  expect(await cli('point', 'show', 'blog', later.id)).toContain(`skipping pages is turned off: ${text}`)
  const { points }: { points: PointSummary[] } = JSON.parse(await cli('point', 'list', 'blog', '--json'))
  expect(points.filter(({ verification }) => verification?.ok === false)).toMatchObject([
    { id: wrong.id, verified: false },
  ])
  const overview: Overview = JSON.parse(await cli('status', '--json'))
  const incident = healthIncidents(overview, await loadConfig(stack.configFile), new Map()).find(
    ({ id }) => id === 'pages/blog',
  )
  expect(incident && INCIDENT_KINDS[incident.kind]).toBe('P1')
})
