/** Implements the commands that manage recovery points: `list`, `show`, `stats`, `delete`, `hold`, `accept-shrink` and `import`. */
import type { Command } from 'commander'
import type { CatalogListing } from '../../repository/catalog/list.ts'
import { loadConfig } from '../../config/load.ts'
import type { ImportResult } from '../../contract/results.ts'
import { abbreviateRecipient } from '../../core/age-recipients.ts'
import { formatBytes } from '../../core/format.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { POINT_KINDS } from '../../core/ids.ts'
import { omissionLines } from '../../core/omissions.ts'
import type { Hold, Manifest, PointSummary, VerificationRecord } from '../../core/records.ts'
import { findShrinkHold, findUnacceptedShrink, shrinkWarning } from '../../core/shrink.ts'
import { openPoint, type LocatedPoint, type PointListing, listRecoveryPoints } from '../../status/points.ts'
import { computeSourceStats } from '../../status/source-stats.ts'
import { byOption, type CommandContext, DETACH_OPTION, oneOf, withServices } from '../context.ts'
import { runWorkflow } from '../follow.ts'
import { formatColumns } from '../output.ts'
import type { ActionWrapper } from '../build-program.ts'
import { formatReplicas, formatSourceStats } from '../format-status.ts'

interface PointFilter {
  kind?: string
  verified: boolean
  tag?: string
  signedBy?: string
}

/** Registers `list`, `show`, `delete`, `hold` and `accept-shrink`. */
export function addPointCommands(program: Command, action: ActionWrapper): void {
  program
    .command('list [source]')
    .description('list recovery points, oldest first')
    .option('-k, --kind <kind>', 'list only this kind, like full or manual', oneOf(POINT_KINDS))
    .option('--verified', 'list only verified ones', false)
    .option('-t, --tag <tag>', 'list only those with this tag')
    .option('--signed-by <key>', 'list only those with a record that this key signed')
    .action(
      action(async (context, source: string | undefined, filter: PointFilter) => {
        if (filter.signedBy !== undefined) await requireSigningKey(context, filter.signedBy)
        const { points, problems, replicas } = await loadPointListing(context, source)
        const shown = points.filter((point) => matchesFilter(point, filter))
        context.output.result({ points: shown, total: shown.length, problems, replicas }, [
          ...(shown.length === 0 ? ['no recovery points'] : formatPointTable(shown)),
          ...Object.entries(replicas).flatMap(([source, each]) => formatReplicas({ source, replicas: each })),
          ...formatUntrustedRecords(problems),
        ])
        return problems.length > 0 ? EXIT.degraded : EXIT.ok
      }),
    )

  program
    .command('show <source> <point>')
    .description('show all about a recovery point: contents, verifications, holds')
    .option('--repository <name>', 'show the replica in this repository')
    .action(
      action((context, source: string, id: string, o: { repository?: string }) =>
        withServices(context, async (services, config) => {
          const { catalog, manifest, digest, repository, others } = await openPoint(services, config, { source, id, ...o })
          const [points, verifications, holds, readers] = await Promise.all([
            catalog.listPoints(source),
            catalog.listVerifications(source, id),
            catalog.holdsOf(source, id),
            catalog.readersOf(manifest),
          ])
          const storageClasses = points.find((point) => point.id === id)?.storageClasses
          const shrink = findUnacceptedShrink(points)
          const readable = readers.map((recipient) => `readable with the key ${abbreviateRecipient(recipient)}`)
          context.output.result({ manifest, digest, repository, replicas: others, storageClasses, verifications, holds, readers }, [
            ...formatManifest(manifest),
            storageClasses && `storage classes: ${storageClasses.join(', ')}`,
            ...(others.length > 0 ? [`in ${repository}; also in ${others.join(', ')}`] : []),
            ...readable,
            shrink && findShrinkHold(points)?.id === id ? shrinkWarning(source, shrink) : undefined,
            ...formatAnnotations(verifications, holds),
          ])
        }),
      ),
    )

  program
    .command('delete <source> <point>')
    .description('delete a recovery point, unless it is needed or on hold')
    .requiredOption('--confirm <id>', 'repeat the id of the recovery point')
    .option('--repository <name>', 'delete only the replica in this repository')
    .addOption(byOption())
    .action(
      action(async (context, source: string, recoveryPoint: string, o: { confirm: string; repository?: string; by: string }) => {
        const input = { source, recoveryPoint, repository: o.repository, confirm: o.confirm, requestedBy: o.by }
        const { result } = await runWorkflow(context, 'deleteRecoveryPoint', input)
        context.output.result(result, [`deleted ${recoveryPoint}`])
      }),
    )

  program
    .command('hold <source> <point>')
    .description('protect a recovery point from deletion')
    .requiredOption('--reason <text>', 'give the reason, which is kept in the record')
    .option('--release', 'release it again', false)
    .option('--repository <name>', 'protect only the replica in this repository')
    .addOption(byOption())
    .action(
      action(
        async (
          context,
          source: string,
          recoveryPoint: string,
          o: { reason: string; release: boolean; repository?: string; by: string },
        ) => {
          const input = { source, recoveryPoint, repository: o.repository, held: !o.release, actor: o.by, reason: o.reason }
          const { result } = await runWorkflow(context, 'holdRecoveryPoint', input)
          context.output.result(result, [`${o.release ? 'released' : 'held'} ${recoveryPoint}`])
        },
      ),
    )
  addAcceptShrinkCommand(program, action)
}

function addAcceptShrinkCommand(program: Command, action: ActionWrapper): void {
  program
    .command('accept-shrink <source> <point>')
    .description('accept that a source shrank, and release the recovery point that was held for it')
    .requiredOption('--reason <text>', 'give the reason, which is kept in the record')
    .option('--repository <name>', 'accept it only for the replicas in this repository')
    .addOption(byOption())
    .action(
      action(async (context, source: string, recoveryPoint: string, o: { reason: string; repository?: string; by: string }) => {
        const input = { source, recoveryPoint, repository: o.repository, acceptShrink: true, actor: o.by, reason: o.reason }
        const { result } = await runWorkflow(context, 'holdRecoveryPoint', input)
        context.output.result(result, [`Accepted the current size of ${source}. The shrink guard no longer holds ${recoveryPoint}`])
      }),
    )
}

/**
 * Lists the recovery points of one source or of all sources, together with untrusted records.
 *
 * @throws NOT_FOUND if the source is neither configured nor present in a repository.
 */
async function loadPointListing(context: CommandContext, source?: string): Promise<PointListing> {
  return withServices(context, async (services, config) => {
    const found = await listRecoveryPoints(services, config, source)
    if (source !== undefined && !config.sources[source] && found.points.length === 0) {
      const next = `use one of ${Object.keys(config.sources).join(', ') || 'none'}`
      throw errors.notFound(`There is no source "${source}", neither in the configuration nor in a repository`, { object: source, next })
    }
    return found
  })
}

/** Formats records that may be tampered with or forged, and that an operator must investigate. */
function formatUntrustedRecords(problems: CatalogListing['problems']): string[] {
  return problems.map(({ key, code, message }) => `NOT TRUSTED ${key}: ${code}: ${message}`)
}

/** Rejects an unknown key ID. Otherwise a typo would produce an empty list and suggest that the key is unused. */
async function requireSigningKey(context: CommandContext, id: string): Promise<void> {
  const { publicKeys } = (await loadConfig(context.options.config)).signing
  if (Object.hasOwn(publicKeys, id)) return
  throw errors.inputInvalid(`signing.publicKeys has no key "${id}"`, {
    object: id,
    next: `it has ${Object.keys(publicKeys).join(', ')}. Recovery points that another key signed are not trusted`,
  })
}

function matchesFilter(point: PointSummary, { kind, verified, tag, signedBy }: PointFilter): boolean {
  const signed = !signedBy || point.signers?.includes(signedBy)
  return signed === true && (!kind || point.kind === kind) && (!verified || point.verified) && (!tag || point.tags.includes(tag))
}

function formatPointTable(points: LocatedPoint[]): string[] {
  const verification = ({ verification: last }: PointSummary) => (last ? `${last.depth} ${last.ok ? 'passed' : 'FAILED'}` : 'unverified')
  const rows = points.map((p) => [
    p.source,
    p.id,
    p.kind,
    formatBytes(p.storedBytes),
    verification(p),
    p.held ? 'held' : '',
    p.tags.join(','),
    p.repositories?.join(',') ?? '',
    p.storageClasses?.join(',') ?? '',
  ])
  const where = points.some(({ repositories }) => repositories) ? 'in' : ''
  const cold = points.some(({ storageClasses }) => storageClasses) ? 'class' : ''
  return formatColumns([['source', 'id', 'kind', 'stored', 'verification', 'hold', 'tags', where, cold], ...rows])
}

function formatManifest(manifest: Manifest): (string | undefined)[] {
  const { consistency, reference } = manifest
  return [
    `${manifest.source} ${manifest.id} (${manifest.driver}, ${manifest.kind})`,
    `created ${manifest.createdAt}, completed ${manifest.completedAt}, signed by ${manifest.signature?.keyId}`,
    manifest.description && `description: ${manifest.description}`,
    `${formatBytes(manifest.sizeBytes)} in ${manifest.fileCount} files, ${formatBytes(manifest.storedBytes)} compressed and encrypted`,
    `consistent at ${[consistency.lsn, consistency.restorePoint, consistency.time].filter(Boolean).join(', ')}`,
    reference && `engine ${reference.engine}: ${reference.label}, WAL ${reference.walStart} to ${reference.walStop}`,
    ...manifest.artifacts.map((a) => `artifact ${a.part} (${a.role}): ${formatBytes(a.storedBytes)}, blake3 ${a.blake3.slice(0, 16)}…`),
    ...Object.entries(manifest.versions).map(([name, version]) => `version ${name}: ${version}`),
    ...manifest.warnings.map((warning) => `warning: ${warning}`),
    ...omissionLines(manifest.omissions),
  ]
}

function formatAnnotations(verifications: VerificationRecord[], holds: Hold[]): string[] {
  return [
    ...verifications.flatMap(({ depth, ok, completedAt, checks }) => [
      `verification (${depth}) ${ok ? 'passed' : 'FAILED'} at ${completedAt}: ${checks.filter((a) => a.ok).length} of ${checks.length} checks`,
      ...checks.filter((a) => !a.ok).map((a) => `  FAILED ${a.name}: expected ${a.expected}, found ${a.actual}`),
    ]),
    ...holds.map((h) => `${h.acceptsShrink ? 'shrink accepted' : h.held ? 'held' : 'released'} by ${h.actor} at ${h.at}: ${h.reason}`),
  ]
}

interface ImportCommandOptions {
  dryRun: boolean
  by: string
  detach: boolean
}

/** Registers `import`, which turns backups taken before Holdfast into recovery points. */
export function addImportCommand(program: Command, action: ActionWrapper): void {
  program
    .command('import <source> [from...]')
    .description('import backups that were taken before Holdfast; the originals stay')
    .option('--dry-run', 'show what would be imported, and change nothing', false)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .action(action(runImport))
}

async function runImport(
  context: CommandContext,
  source: string,
  from: string[],
  { dryRun, by, detach }: ImportCommandOptions,
): Promise<void> {
  const { workflowId, result } = await runWorkflow(context, 'importBackups', { source, from, dryRun, requestedBy: by }, { detach })
  context.output.result(result ?? { workflowId }, result ? formatImportResult(result) : [workflowId])
}

function formatImportResult({ source, dryRun, imported, already, more, skipped, skippedCount }: ImportResult): string[] {
  return [
    `${source}: ${imported.length} ${dryRun ? 'would be imported' : 'imported'}, ${already} imported before, ${skippedCount} skipped`,
    ...imported.flatMap(({ id, from, kind, createdAt, sizeBytes, warnings }) => [
      `  ${id ?? `${kind} of ${createdAt}`}  ${formatBytes(sizeBytes)}  ${from}`,
      ...warnings.map((warning) => `    ${warning}`),
    ]),
    ...skipped.map(({ from, why, broken }) => `  ${broken ? 'BROKEN ' : 'skipped'} ${from}  ${why}`),
    ...(skippedCount > skipped.length ? [`  skipped ${skippedCount - skipped.length} more`] : []),
    ...(more > 0 ? [`${more} more are left: run the command again to import them`] : []),
    ...(imported.length > 0 && !dryRun
      ? [`To verify them: holdfast verify ${source} --unverified. To see which ones retention keeps: holdfast prune ${source} --dry-run`]
      : []),
  ]
}

/** Registers `stats`, which prints statistics and alerts for the recovery points of a source. */
export function addStatsCommand(program: Command, action: ActionWrapper): void {
  program
    .command('stats <source>')
    .description('show number, size, age and verification of the recovery points')
    .action(
      action(async (context, source: string) => {
        const { points, problems } = await loadPointListing(context, source)
        const { sources } = await loadConfig(context.options.config)
        const stats = computeSourceStats(points, sources[source])
        context.output.result({ ...stats, problems }, [...formatSourceStats(source, stats), ...formatUntrustedRecords(problems)])
        return stats.alerts.length + problems.length > 0 ? EXIT.degraded : EXIT.ok
      }),
    )
}
