/**
 * Serves the web UI for a sample installation. Stand-ins replace Temporal and the repositories, so that screenshots are
 * reproducible.
 */
import { mock } from 'node:test'
import { ApplicationFailure, type Client, WorkflowFailedError } from '@temporalio/client'
import { stringify } from 'yaml'
import { listSourceRepositories } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { computeRepositoryUsage } from '../../src/core/retention/quota.ts'
import type { AuditKey } from '../../src/repository/catalog/audit-log.ts'
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import { sendHtml } from '../../src/web/pages/layout.ts'
import { buildSourceFacts, type Observations } from '../../src/monitoring/status/overview.ts'
import { addProjections } from '../../src/monitoring/status/storage-costs.ts'
import type { RunListing } from '../../src/temporal/runs/describe.ts'
import { openSamplePage, type SamplePage } from '../sample-page.ts'
import { SAMPLE_FAILOVER_RECORD } from './audit-records.ts'
import { ago, SAMPLE_NOW, type SampleInstallation } from './installations.ts'
import { SAMPLE_PAGES } from './run-pages.ts'

/** Stops the clock of this process at the time of the samples, and returns a function that restores it. */
export function useSampleClock(): () => void {
  mock.timers.enable({ apis: ['Date'], now: SAMPLE_NOW })
  return () => mock.timers.reset()
}

/** Creates the server without starting it. It also serves each of {@link SAMPLE_PAGES} at `/samples/NAME`. */
export async function serveInstallation(installation: SampleInstallation): Promise<SamplePage> {
  const page: SamplePage = await openSamplePage(() => observe(installation, page.config), {
    config: stringify(installation.config, { aliasDuplicateObjects: false }),
    client: async () => createClient(installation),
    catalog: async (repository) => createCatalog(installation, page.config, repository),
  })
  for (const [view, render] of Object.entries(SAMPLE_PAGES))
    page.server.get(`/samples/${view}`, { config: { effect: 'reads' } }, async ({ person }, reply) =>
      sendHtml(reply, render({ person, once: new Date().toISOString() })),
    )
  return page
}

const listPointsIn = ({ points }: SampleInstallation, { sources }: Config, repository: string) =>
  points.filter(({ source }) => sources[source] && listSourceRepositories(sources[source]).includes(repository))

function observe(installation: SampleInstallation, config: Config): Partial<Observations> {
  const { runs, groups = [] } = installation
  const sources = Object.entries(config.sources).map(([source, settings], at) => {
    const points = installation.points.filter((point) => point.source === source)
    const [newest] = points
    const { driver, freshness, objectives } = settings
    const restoreSeconds = newest && 5 + newest.sizeBytes / 156e6
    const facts = buildSourceFacts(source, {
      driver,
      freshness,
      objectives,
      settings,
      points,
      runs,
      restoreSeconds,
      now: SAMPLE_NOW,
      next: installation.nextBackup ?? ago(-1425 + (at % 10) * 140),
    })
    const repositories = listSourceRepositories(settings)
    const replicas = repositories
      .slice(1)
      .map((repository) => ({ repository, points: points.length, newest: newest?.id, ageHours: facts.ageHours }))
    return { ...facts, repositories, replicas }
  })
  const byRepository = new Map(
    Object.keys(config.repositories).map((name) => [name, listPointsIn(installation, config, name)]),
  )
  const usage = [...byRepository].map(([name, points]) =>
    computeRepositoryUsage(name, config.repositories[name]?.limit ?? {}, points),
  )
  const repositories = addProjections(config, { byRepository, repositories: usage })
  const failures = runs.filter(
    ({ outcome, startedAt }) => ['failed', 'degraded'].includes(outcome) && startedAt > ago(7 * 24 * 60),
  )
  return { at: ago(0), sources, repositories, groups, runs, failures }
}

const RUN_ERROR = 'Cannot connect to storage.internal:9000: the connection was refused'

function createClient({ runs }: SampleInstallation): Client {
  const toInfo = ({ workflowId, type, subject, outcome, startedAt, endedAt }: RunListing) => ({
    workflowId,
    type,
    status: { name: endedAt === undefined ? 'RUNNING' : outcome === 'failed' ? 'FAILED' : 'COMPLETED' },
    startTime: new Date(startedAt),
    closeTime: endedAt && new Date(endedAt),
    typedSearchAttributes: new Map<unknown, unknown>()
      .set(SEARCH_ATTRIBUTES.source, subject)
      .set(SEARCH_ATTRIBUTES.outcome, outcome),
  })
  const failure = new WorkflowFailedError(
    'failed',
    ApplicationFailure.create({ message: RUN_ERROR }),
    'NON_RETRYABLE_FAILURE',
  )
  const describe = async (id: string) => ({
    state: { paused: id.endsWith('/verify-read'), note: 'Paused by bo: disk replacement' },
    info: { nextActionTimes: [new Date(ago(-1425))] },
  })
  return {
    withDeadline: (_deadline: number, call: () => unknown) => call(),
    workflow: { list: () => runs.map(toInfo), getHandle: () => ({ result: () => Promise.reject(failure) }) },
    schedule: { getHandle: (id: string) => ({ describe: () => describe(id) }) },
  } as unknown as Client
}

function createCatalog(installation: SampleInstallation, config: Config, repository: string): Catalog {
  const points = listPointsIn(installation, config, repository)
  const audited = repository === 'main' ? installation.runs.filter(({ endedAt }) => endedAt).reverse() : []
  const failedCheck = { id: 'table', name: 'rows of public.invoices', ok: false, expected: '18204', actual: '18190' }
  const omission = {
    id: 'excluded',
    cause: 'configured',
    reason: 'excluded by the setting excludeTableData',
    count: 2,
    names: ['public.cache', 'public.jobs'],
  }
  return {
    scan: async (source: string) => ({ points: points.filter((point) => point.source === source), problems: [] }),
    hasManifest: async () => true,
    readManifest: async () => ({ manifest: { omissions: [omission] } }),
    listVerifications: async () => [{ ok: false, checks: [failedCheck] }],
    listAuditKeys: async () =>
      audited.map(({ startedAt }, at) => ({ writer: 'backup-1', number: at + 1, storedAt: Date.parse(startedAt) })),
    listIndexedAuditKeys: async () => (audited.length > 0 ? [{ ...SAMPLE_FAILOVER_RECORD, storedAt: SAMPLE_NOW }] : []),
    readAuditLink: async () => ({ record: SAMPLE_FAILOVER_RECORD }),
    async readAuditEntry(key: AuditKey) {
      if (key.writer === SAMPLE_FAILOVER_RECORD.writer) return { ...key, record: SAMPLE_FAILOVER_RECORD }
      const { type, subject, workflowId, outcome, endedAt } = audited[key.number - 1] as RunListing
      const report = { requestedBy: type === 'backup' ? undefined : 'ana', message: outcome === 'failed' && RUN_ERROR }
      const scheduledId = `${type}/${subject}/logical-${endedAt}`
      return {
        ...key,
        record: {
          at: endedAt,
          workflow: type,
          subject,
          workflowId: type === 'backup' ? scheduledId : workflowId,
          outcome,
          report,
        },
      }
    },
  } as unknown as Catalog
}
