/** Verifies the audit log across all repositories, and states how far the result reaches. Needs no Temporal server. */
import type { Config } from '../../config/schema.ts'
import { messageOf } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import type { AuditRecord } from '../../core/records/audit-record.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import type { RepositoryOpener } from '../../repository/catalog/audit-replication.ts'
import { isHomeOfChain } from '../../repository/catalog/audit-log.ts'
import { type ChainProblem, describeMissing, type verifyAuditLog } from '../../repository/catalog/audit-verification.ts'
import { auditRecordKey } from '../../repository/catalog/layout.ts'
import { readRepositoryId } from '../../repository/stores/repository-id.ts'
import { listAuditRecords } from '../status/audit-records.ts'

/** The result of verifying the records that one machine appended in one repository, and their copies. */
interface ChainVerification {
  writer: string
  /** The number of distinct records. */
  records: number
  /** The number of records in each repository that was read. */
  copies: Record<string, number>
  problems: (ChainProblem & { repository: string })[]
}

export interface AuditIntegrity {
  /** True if all repositories were read, and no record is changed or missing. */
  ok: boolean
  chains: ChainVerification[]
  /** The error message of each repository that could not be read. */
  unreachable: Record<string, string>
}

type ChainCopy = Awaited<ReturnType<typeof verifyAuditLog>> & { repository: string }

/**
 * Reads the audit records in every repository, with one request each. An unreachable repository is reported in the
 * result.
 *
 * @param options - With `storedSince`, in epoch milliseconds, each chain is checked from its last record before that
 *   time.
 */
export async function verifyAuditLogs(
  services: RepositoryOpener,
  config: Config,
  { onRecord, storedSince = 0 }: { onRecord?: (record: AuditRecord) => void; storedSince?: number } = {},
): Promise<AuditIntegrity> {
  const { keys, unreachable } = await listAuditRecords(services, config)
  const readEach = async <T>(names: string[], read: (repository: string) => Promise<T>): Promise<T[]> => {
    const results = await mapConcurrently(names, async (repository) => {
      try {
        return repository in unreachable ? [] : [await read(repository)]
      } catch (error) {
        unreachable[repository] = messageOf(error)
        return []
      }
    })
    return results.flat()
  }
  const all = Object.keys(config.repositories)
  // The configured ID takes precedence, so that the copies also expose a repository that was replaced by an empty one.
  const ids = await readEach(all, async (name) => ({
    name,
    id: config.repositories[name]?.id ?? (await readRepositoryId(await services.store(name))),
  }))

  const chains: ChainVerification[] = []
  for (const writer of [...new Set(keys.map(({ writer }) => writer))].sort()) {
    const first = keys.find((key) => key.writer === writer && key.storedAt < storedSince)?.number
    const verify = async (repository: string) => ({
      repository,
      ...(await (await services.catalog(repository)).verifyAuditLog(writer, onRecord, first)),
    })
    const homes = ids.filter(({ id }) => isHomeOfChain(id, writer)).map(({ name }) => name)
    const others = all.filter((name) => !homes.includes(name))
    // The home repository is read last, so that it has every record that is appended and copied meanwhile.
    const copies = [...(await readEach(others, verify)), ...(await readEach(homes, verify))]
    const home = copies.find(({ repository }) => homes.includes(repository))
    const [fullest] = copies.toSorted((a, b) => b.records - a.records)
    chains.push(compareCopies(writer, copies, home ?? (copies.length === all.length ? fullest : undefined)))
  }
  const ok = Object.keys(unreachable).length === 0 && chains.every(({ problems }) => problems.length === 0)
  return { ok, chains, unreachable }
}

/** `reference` is the copy that must be complete, unless it may be unreachable. The others may still be catching up. */
function compareCopies(writer: string, copies: ChainCopy[], reference: ChainCopy | undefined): ChainVerification {
  const problems: ChainVerification['problems'] = []
  const report = (repository: string, number: number, problem: string) =>
    problems.push({ repository, key: auditRecordKey(writer, number), problem })
  const seen = new Map<number, ChainCopy>()
  for (const copy of copies) {
    const { repository, digests } = copy
    for (const problem of copy.problems)
      if (copy === reference || !problem.isGap) problems.push({ ...problem, repository })
    // A rewritten chain differs in every later record, so only the earliest difference is reported.
    const [changed] =
      [...digests].find(([number, digest]) => (seen.get(number)?.digests.get(number) ?? digest) !== digest) ?? []
    if (changed)
      report(repository, changed, `it differs from the record with this number in ${seen.get(changed)?.repository}`)
    for (const number of digests.keys()) seen.set(number, copy)
  }
  const newest = [...seen.keys()].reduce((a, b) => Math.max(a, b), 0)
  if (reference && newest > reference.last) {
    const missing = describeMissing(reference.last + 1, newest)
    report(reference.repository, reference.last + 1, `${missing}, but ${seen.get(newest)?.repository} has a copy`)
  }
  const counts = copies.map(({ repository, records }) => [repository, records] as const)
  return {
    writer,
    records: Math.max(seen.size, ...counts.map(([, records]) => records)),
    copies: Object.fromEntries(counts),
    problems,
  }
}

/** Returns one sentence per changed or missing record and per unreachable repository. */
export function listIntegrityProblems({ chains, unreachable }: AuditIntegrity): string[] {
  const format = ({ repository, key, problem }: ChainVerification['problems'][number]) =>
    `${repository}: ${problem.includes(key) ? problem : `${key}: ${problem}`}`
  return [
    ...chains.flatMap(({ problems }) => problems.map(format)),
    ...Object.entries(unreachable).map(
      ([repository, message]) => `The repository ${repository} was not checked: ${message}`,
    ),
  ]
}

/** Returns true if a chain has a changed or missing record. A record of a newer version is neither. */
export const isChainDamaged = ({ problems }: Pick<ChainVerification, 'problems'>): boolean =>
  problems.some(({ needsUpgrade }) => !needsUpgrade)

/** Describes the state of a chain and of its copies. A chain is called intact only if every repository was read. */
export function describeChain(
  { writer, records, copies, problems }: ChainVerification,
  { unreachable }: AuditIntegrity,
  isShortened = false,
): string {
  const isPartial = Object.keys(unreachable).length > 0
  const checked =
    problems.length > 0
      ? 'INCOMPLETE CHECK, upgrade Holdfast'
      : isPartial
        ? 'INCOMPLETE CHECK, more records may exist'
        : 'intact'
  const state = isChainDamaged({ problems }) || isShortened ? 'DAMAGED' : checked
  const counts = Object.entries(copies).map(([repository, count]) => `${count} in ${repository}`)
  const isCopied = Object.values(copies).filter((count) => count === records).length > 1
  const limit =
    isCopied || isPartial || isShortened
      ? ''
      : ' The removal of the newest records can be detected only with Temporal, until a second repository has them.'
  return `${writer}: ${plural(records, 'record')}, ${state} (${counts.join(', ')}).${limit}`
}
