/** Tests the status and the drills of a failover group whose repositories name their sites. */
import { randomUUID } from 'node:crypto'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test, vi } from 'vitest'
import { initFolderRepository } from '../../scripts/toolbox/repositories.ts'
import { type Config, configSchema } from '../../src/config/schema.ts'
import type { DrillReport } from '../../src/contract/drills.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import { readRunReport } from '../../src/monitoring/reports/run-document.ts'
import { createOverviewCollector } from '../../src/monitoring/status/collect.ts'
import { toFailure } from '../../src/temporal/runs/convert-failure.ts'
import { openServices } from '../../workers/services.ts'
import { ALL_ROLES, createPairSource, type PairSource } from '../support/pair-source.ts'

vi.setConfig({ testTimeout: 600_000, hookTimeout: 300_000 })

let stack: PairSource
/** A pgBackRest configuration that leads nowhere, like Debian's default file. */
let unrelatedFile: string

beforeAll(async () => {
  stack = await createPairSource()
  unrelatedFile = join(stack.pair.dir, 'pgbackrest.conf')
  await writeFile(unrelatedFile, `[global]\nrepo1-path=${stack.scratchDir}\n`, { mode: 0o644 })
  const { repositories, scenarios, sources } = stack.config
  Object.assign(repositories['hot'] ?? {}, { site: 'east' })
  Object.assign(scenarios, { region: { lose: 'east', rto: '1h', questions: [] }, vague: { rto: '1h', questions: [] } })
  for (const name of Object.keys(sources)) if (name.startsWith('slow')) delete sources[name]
  await stack.served(ALL_ROLES, () => stack.run('backup', { source: 'shop' }))
})
afterAll(() => stack?.destroy())

/** Points the source and both servers at another pgBackRest configuration. */
function setPgbackrestConfig({ sources, failoverGroups }: Config, pgbackrestConfig: string): void {
  for (const settings of [sources['shop'], ...Object.values(failoverGroups['shop']?.sites ?? {})])
    Object.assign(settings ?? {}, { pgbackrestConfig })
}

const runDrill = (scope: string, scenario: string) =>
  stack.client.workflow.execute('drill', {
    taskQueue: 'holdfast',
    workflowId: `drill/${randomUUID()}`,
    args: [{ scope, subject: 'shop', scenario, requestedBy: 'ana' }],
  }) as Promise<DrillReport & { runId: string }>

test('a machine with an unrelated pgBackRest configuration shows the window of the database host, or none', async () => {
  const config = structuredClone(stack.config)
  setPgbackrestConfig(config, unrelatedFile)
  const services = openServices(config)
  const readSource = async (options: Parameters<typeof createOverviewCollector>[0]) =>
    (await createOverviewCollector(options)()).sources[0]
  try {
    const onHost = await readSource({ config: stack.config, services: stack.services })
    expect(onHost?.window?.windows).toHaveLength(1)
    // The worker answers "not finished" if the machine is overloaded, and has the result for a later request.
    const readOnControl = async () => (await readSource({ config, services, client: async () => stack.client }))?.window
    await expect.poll(readOnControl, { timeout: 120_000 }).toEqual(onHost?.window)
    const withoutTemporal = await readSource({ config, services })
    expect([withoutTemporal?.window, withoutTemporal?.windowProblem]).toEqual([
      undefined,
      expect.stringContaining('no worker on east'),
    ])
  } finally {
    await services.close()
  }
})

test('a group whose backups are in one site is not ready, and fails a rehearsal without that site', async () => {
  const { ready, checks } = await stack.run<WorkflowResult<'evaluateReadiness'>>('evaluateReadiness', { group: 'shop' })
  expect(ready).toBe(false)
  expect(checks).toContainEqual({
    id: 'site-loss',
    name: 'shop without east',
    ok: false,
    blocking: false,
    detail: 'LOST: hot is in east',
  })
  const failure = await runDrill('rehearsal', 'region').then(() => undefined, toFailure)
  expect(failure?.message).toContain('Cannot recover without east: the backups of shop are only in hot (east)')
})

test.each(['restore', 'rehearsal'])(
  'a %s drill does not pass for a scenario that does not say which site is lost',
  async (scope) => {
    const failure = await runDrill(scope, 'vague').then(() => undefined, toFailure)
    expect(failure?.message).toContain('The scenario vague was not tested')
  },
)

test('drills without east use only the replica and the host in west', async () => {
  // The repository with the backup becomes the replica in west. East keeps its primary, but has no worker and no
  // backup.
  const { config, pair } = stack
  await stack.served('data', async () => {})
  const main = configSchema.shape.repositories.parse({
    main: { ...(await initFolderRepository(join(pair.dir, 'main'))), site: 'east' },
  })
  Object.assign(config.repositories, main, { hot: { ...config.repositories['hot'], site: 'west' } })
  const replicas = [{ to: 'hot', pgbackrestConfig: stack.configFile, wal: true, verify: 'read' }]
  Object.assign(config.sources['shop'] ?? {}, { repository: 'main', replicas })
  setPgbackrestConfig(config, unrelatedFile)

  for (const scope of ['restore', 'rehearsal']) {
    const report = await stack.served('control,host:west', () => runDrill(scope, 'region'))
    expect(report.checks.filter(({ ok }) => !ok)).toEqual([])
    expect(report).toMatchObject({ verdict: 'passed', lose: 'east', host: expect.stringContaining('west') })
    expect(report.recoveries[0]?.measurement.rto.met).toBe(true)
    const { data } = await readRunReport(stack.services, config, report.runId)
    expect(data.skipped).toContain('The restore of dumps.')
  }
})
