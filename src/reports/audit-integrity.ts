/** Verifies the audit logs of all repositories, and states how far the result reaches. Needs no Temporal server. */
import type { Config } from '../config/schema.ts'
import { messageOf } from '../core/errors.ts'
import { plural } from '../core/format.ts'
import type { AuditHead, ChainProblem } from '../repository/catalog/audit-verification.ts'
import { readRepositoryId } from '../repository/stores/repository-id.ts'
import type { Store } from '../repository/stores/store.ts'
import type { CatalogProvider } from '../status/list-points.ts'
import { listAuditRecords } from './audit-records.ts'
import { formatUtcTime } from './document.ts'

/** Opens the catalog or the store of a repository by name. */
export type RepositoryProvider = CatalogProvider & { store(repository: string): Promise<Store> }

/** The result of verifying the records that one machine wrote to one repository. */
export interface ChainVerification {
  repository: string
  writer: string
  records: number
  problems: ChainProblem[]
  /** The newest head of this chain in another repository. The removal of records after it cannot be detected. */
  head?: Pick<AuditHead, 'number' | 'at'> & { repository: string }
  /** The number of records after `head`, or of all records if there is no head. */
  recordsAfterHead: number
}

export interface AuditIntegrity {
  /** True if all repositories were read, and no record is changed or missing. */
  ok: boolean
  chains: ChainVerification[]
  /** Heads with an invalid signature. They are ignored, so they cannot hide or feign a removal. */
  invalidHeads: (ChainProblem & { repository: string })[]
  /** The error message of each repository that could not be read. */
  unreachable: Record<string, string>
}

/** Reads every audit record and every head, with one request each. An unreachable repository is reported in the result. */
export async function verifyAuditLogs(services: RepositoryProvider, config: Config): Promise<AuditIntegrity> {
  const { keys, unreachable } = await listAuditRecords(services, config)
  const reachable = Object.keys(config.repositories).filter((name) => !(name in unreachable))
  const chains: ChainVerification[] = []
  const invalidHeads: AuditIntegrity['invalidHeads'] = []
  const orUnreachable = (repository: string, read: () => Promise<void>) =>
    read().catch((error: unknown) => {
      unreachable[repository] = messageOf(error)
    })

  const readHeads = async (repository: string) => {
    // The configured ID takes precedence, so that the heads also expose a repository that was replaced by an empty one.
    const id = config.repositories[repository]?.id ?? (await readRepositoryId(await services.store(repository)))
    const heads: (AuditHead & { repository: string })[] = []
    if (id === undefined) return heads
    for (const other of reachable.filter((name) => name !== repository))
      await orUnreachable(other, async () => {
        const found = await (await services.catalog(other)).readAuditHeads(id)
        for (const head of found.heads) heads.push({ ...head, repository: other })
        for (const problem of found.problems) invalidHeads.push({ ...problem, repository: other })
      })
    return heads.sort((a, b) => b.number - a.number)
  }

  for (const repository of reachable)
    await orUnreachable(repository, async () => {
      const catalog = await services.catalog(repository)
      const heads = await readHeads(repository)
      // A chain whose records were all removed is known only from its heads.
      const writers = new Set([...keys.filter((key) => key.repository === repository), ...heads].map(({ writer }) => writer))
      for (const writer of [...writers].sort()) {
        const chainHeads = heads.filter((head) => head.writer === writer)
        const { records, problems, head: last } = await catalog.verifyAuditLog(writer, chainHeads)
        const head = chainHeads[0] && { repository: chainHeads[0].repository, number: chainHeads[0].number, at: chainHeads[0].at }
        const recordsAfterHead = head ? Math.max(0, (last?.number ?? 0) - head.number) : records
        chains.push({ repository, writer, records, problems, head, recordsAfterHead })
      }
    })
  const ok = invalidHeads.length + Object.keys(unreachable).length === 0 && chains.every(({ problems }) => problems.length === 0)
  return { ok, chains, invalidHeads, unreachable }
}

/** Returns one sentence per changed or missing record, invalid head and unreachable repository. */
export function listIntegrityProblems({ chains, invalidHeads, unreachable }: AuditIntegrity): string[] {
  return [
    ...chains.flatMap(({ repository, problems }) => problems.map((problem) => formatProblem(repository, problem))),
    ...invalidHeads.map((head) => formatProblem(head.repository, head)),
    ...Object.entries(unreachable).map(([repository, message]) => `The repository ${repository} was not checked: ${message}`),
  ]
}

const formatProblem = (repository: string, { key, problem }: ChainProblem): string =>
  `${repository}: ${problem.includes(key) ? problem : `${key}: ${problem}`}`

/** States whether the removal of a chain's newest records would have been detected. */
export function describeHeadCoverage({ head, recordsAfterHead }: ChainVerification): string {
  if (!head) return 'The removal of the newest records cannot be detected, because no second repository has a head of this chain.'
  const covered = `The head in ${head.repository} of ${formatUtcTime(head.at)} covers the records up to ${head.number}`
  const later = recordsAfterHead > 0 ? `the ${plural(recordsAfterHead, 'record')} after it, or of later ones,` : 'later records'
  return `${covered}. The removal of ${later} cannot be detected.`
}
