/** Implements `point`, which inspects and manages recovery points. */
import { formatWalReplay } from '../../core/wal/wal-replay.ts'
import { Option, type OptionValues } from 'commander'
import type { Config } from '../../config/schema.ts'
import type { ImportResult, ReplicationReport } from '../../contract/results.ts'
import { describePages } from '../../core/points/page-report.ts'
import { describeParents } from '../../core/points/delta-policy.ts'
import {
  formatColumns,
  abbreviateRecipient,
  formatBytes,
  formatLocalTime,
  formatShortList,
  getLocalTimeZone,
  plural,
} from '../../core/format.ts'
import { errors, EXIT } from '../../core/errors.ts'
import { POINT_KINDS } from '../../core/points/ids.ts'
import { omissionLines } from '../../core/points/omissions.ts'
import {
  type Artifact,
  type Hold,
  listStoredObjects,
  type Manifest,
  type PointSummary,
} from '../../core/records/schemas.ts'
import { choosePoint } from '../../core/points/selection-rules.ts'
import {
  describeTableShrinks,
  findShrinkHold,
  findUnacceptedShrink,
  listOtherTableShrinks,
  shrinkWarning,
} from '../../core/retention/shrink.ts'
import { listOwnerIds } from '../../repository/catalog/layout.ts'
import { hasSeparateArchives, listPointsWithForks } from '../../history/archived-timelines.ts'
import { hasSearchableWal } from '../../drivers/registry.ts'
import { listRetiredSources } from '../../config/discovery/retired-sources.ts'
import { suggestUndelete } from '../../repository/undelete.ts'
import type { CollectorOptions } from '../../history/recovery-windows.ts'
import { listRecoveryPoints, openPoint, type PointListing } from '../../history/list-points.ts'
import { computeSourceStats } from '../../monitoring/status/growth-stats.ts'
import { addFreedBytes, formatFreedBytes, type PointWithCost } from '../../monitoring/status/storage-costs.ts'
import { formatPruned, formatWarnings } from '../../results/format-result.ts'
import type { CliCommand } from '../global-options-and-errors.ts'
import {
  AS_OF_OPTION,
  byOption,
  loadCommandConfig,
  type CommandContext,
  CONFIRM_OPTION,
  DETACH_OPTION,
  oneOf,
  REASON_OPTION,
  RETRIEVE_OPTION,
  withServices,
} from '../context.ts'
import { formatReplicas, formatRetiredSources, formatSourceStats, formatUntrustedRecords } from '../format-status.ts'
import { addDiffCommand } from './diff.ts'
import { addHistoryCommand } from './history.ts'
import { describeFork, FORK_LABELS } from '../../core/points/forked-history.ts'
import { formatFailedCheck } from '../../driver-kit/checks.ts'
import { formatWarning } from '../../core/warnings.ts'
import { describeNewerRecords } from '../../core/points/verification-failures.ts'
import type { VerificationRecord } from '../../core/records/verification-record.ts'
import { adviseOnTableChange, listTableChanges } from '../../core/retention/table-changes.ts'
import type { Lines } from '../../results/summarize-result.ts'

/** Registers `point` and its subcommands. */
export function addPointCommands(program: CliCommand): void {
  const point = program
    .command('point')
    .description('list, compare, protect, replicate, import and delete recovery points')
  point
    .command('list [source]')
    .description('list recovery points, oldest first')
    .option('-k, --kind <kind>', 'only recovery points of this kind, such as full or manual', oneOf(POINT_KINDS))
    .option('--verified', 'only verified recovery points', false)
    .option('-t, --tag <tag>', 'only recovery points with this tag')
    .option('--signed-by <key>', 'only recovery points with a record that this key signed')
    .option(...AS_OF_OPTION)
    .addOption(
      new Option('--stats', 'show the totals and alerts of a source; exits with 3 if it has an alert').conflicts([
        'kind',
        'verified',
        'tag',
        'signedBy',
      ]),
    )
    .handle((context, values) => (values['stats'] ? showStats : listPoints)(context, values))
  point
    .command('show <source> <recovery-point>')
    .description('show the contents, verifications and holds of a recovery point, or of "latest"')
    .option('--repository <name>', 'show the replica in this repository')
    .option(...AS_OF_OPTION)
    .handle(showPoint)
  addDiffCommand(point)
  addHistoryCommand(point)
  point
    .command('hold <source> <recovery-point>')
    .description('protect a recovery point from deletion')
    .requiredOption(...REASON_OPTION)
    .option('--release', 'release the hold', false)
    .option('--repository <name>', 'protect only the replica in this repository')
    .addOption(byOption())
    .startsWorkflow(
      'holdRecoveryPoint',
      (_, { release, recoveryPoint }) => [`${release ? 'released' : 'held'} ${recoveryPoint}`],
      ({ release, ...input }) => ({ ...input, held: !release }),
    )
  point
    .command('replicate <source>')
    .description('replicate missing recovery points to the replica repositories of a source')
    .option('--to <repository>', 'replicate only to this repository')
    .option(...RETRIEVE_OPTION)
    .option(...DETACH_OPTION)
    .startsWorkflow('replicate', formatReplicationReport)
  point
    .command('import <source> [from...]')
    .description('import backups that were taken without Holdfast, and keep the originals')
    .option('--dry-run', 'show what would be imported', false)
    .addOption(byOption())
    .option(...DETACH_OPTION)
    .startsWorkflow('importBackups', formatImportResult)
  point
    .command('delete <source> <recovery-point>')
    .description('delete a recovery point, unless it is needed or on hold')
    .option(...CONFIRM_OPTION)
    .option(...REASON_OPTION)
    .option('--repository <name>', "delete the replica in this repository (default: only the source's own copy)")
    .addOption(byOption())
    .startsWorkflow('deleteRecoveryPoint')
}

async function listPoints(
  context: CommandContext,
  { source, kind, verified, tag, signedBy }: OptionValues,
): Promise<number> {
  if (signedBy !== undefined) await requireSigningKey(context, signedBy)
  const { points, byRepository, problems, replicas, retired, config } = await loadPointListing(context, source)
  const matching = points
    .filter((point) => !signedBy || point.signers?.includes(signedBy))
    .filter(
      (point) => (!kind || point.kind === kind) && (!verified || point.verified) && (!tag || point.tags.includes(tag)),
    )
  const shown = addFreedBytes(config, byRepository, matching)
  const isSuspect = points.length === 0 || problems.length > 0
  const next = isSuspect ? await suggestUndelete(config.repositories) : undefined
  context.output.result({ points: shown, total: shown.length, problems, replicas, next }, [
    ...(shown.length === 0 ? ['no recovery points'] : formatPointTable(shown)),
    ...Object.entries(replicas).flatMap(([source, replicas]) => formatReplicas({ source, replicas })),
    formatRetiredSources(retired),
    ...formatUntrustedRecords(problems),
    next,
  ])
  return problems.length > 0 ? EXIT.degraded : EXIT.ok
}

function showPoint(
  context: CommandContext,
  { source, recoveryPoint, repository: requested }: OptionValues,
): Promise<void> {
  return withServices(context, async (services, config) => {
    const marked = hasSeparateArchives(config.sources[source])
      ? await listMarkedPoints({ config, services }, source)
      : undefined
    const findLatest = async () => {
      const { points, byRepository } = marked ?? (await listRecoveryPoints(services, config, source))
      const ids = new Set((byRepository.get(requested) ?? points).map(({ id }) => id))
      const candidates = points.filter(({ id }) => ids.has(id))
      return choosePoint(candidates, source, 'latest').id
    }
    const id: string = recoveryPoint === 'latest' ? await findLatest() : recoveryPoint
    const { catalog, manifest, digest, repository, others } = await openPoint(services, config, {
      source,
      id,
      repository: requested,
    })
    const [points, verifications, holds, readers] = await Promise.all([
      catalog.listPoints(source),
      catalog.listVerifications(source, id),
      catalog.listHolds(source, id),
      catalog.findCommonRecipients(manifest),
    ])
    const summary = (marked?.points ?? points).find((point) => point.id === id)
    const { storageClasses, fork } = summary ?? {}
    const shrink = findUnacceptedShrink(points)
    const hasWal = hasSearchableWal(config, source)
    const dependents = points.filter(({ parents }) => parents.includes(id)).map((point) => point.id)
    context.output.result(
      {
        manifest,
        digest,
        repository,
        replicas: others,
        storageClasses,
        fork,
        dependents,
        verifications,
        holds,
        readers,
      },
      [
        ...formatManifest(manifest),
        summary && describeFork(summary),
        summary && describeNewerRecords(summary),
        dependents.length > 0 ? `base of ${formatShortList(dependents)}` : undefined,
        storageClasses && `storage classes: ${storageClasses.join(', ')}`,
        others.length > 0 ? `in ${repository}; also in ${others.join(', ')}` : undefined,
        ...readers.map((recipient) => `readable with the key ${abbreviateRecipient(recipient)}`),
        shrink && findShrinkHold(points)?.id === id ? shrinkWarning(source, shrink, hasWal) : undefined,
        ...describeTableShrinks(
          source,
          listOtherTableShrinks(points).filter(({ heldId }) => heldId === id),
          hasWal,
        ),
        ...listTableChanges(points).flatMap((change) =>
          change.heldId === id ? adviseOnTableChange(source, change, hasWal) : [],
        ),
        ...verifications.flatMap(formatVerificationRecord),
        ...holds.map(formatHold),
      ],
    )
  })
}

async function showStats(context: CommandContext, { source }: OptionValues): Promise<number> {
  if (!source) throw errors.inputInvalid('--stats needs a source', { next: 'holdfast point list --help' })
  const { points, problems, config } = await loadPointListing(context, source)
  const stats = computeSourceStats(points, config.sources[source])
  context.output.result({ ...stats, problems }, [
    ...formatSourceStats(source, stats),
    ...formatUntrustedRecords(problems),
  ])
  return stats.alerts.length + problems.length > 0 ? EXIT.degraded : EXIT.ok
}

/**
 * Lists the recovery points of one source or of all sources. Records that cannot be read or validated are reported in
 * `problems`.
 *
 * @throws NOT_FOUND if the source is neither configured nor present in a repository.
 */
async function loadPointListing(
  context: CommandContext,
  source?: string,
): Promise<PointListing & { retired: string[]; config: Config }> {
  return withServices(context, async (services, config) => {
    const found = await listMarkedPoints({ config, services }, source)
    if (source !== undefined && !config.sources[source] && found.points.length === 0) {
      const next = `use one of ${Object.keys(config.sources).join(', ') || 'none'}`
      throw errors.notFound(`There is no source "${source}", neither in the configuration nor in a repository`, {
        object: source,
        next,
        details: { isUnknownName: true },
      })
    }
    return { ...found, config, retired: listRetiredSources(config, found.points) }
  })
}

/**
 * Throws INPUT_INVALID if no signing key has this ID. Otherwise a typo would produce an empty list and suggest that the
 * key is unused.
 */
async function requireSigningKey(context: CommandContext, id: string): Promise<void> {
  const { publicKeys } = (await loadCommandConfig(context)).signing
  if (Object.hasOwn(publicKeys, id)) return
  throw errors.inputInvalid(`signing.publicKeys has no key "${id}"`, {
    object: id,
    next: `it has ${Object.keys(publicKeys).join(', ')}. Recovery points that another key signed are not trusted`,
  })
}

function describeKind({ kind, fork, dataTime }: PointSummary): string {
  if (kind === 'pre_restore') return 'safety backup of replaced data'
  if (kind === 'recovered' && dataTime) return `recovered as of ${formatLocalTime(dataTime, 'seconds')}`
  return fork ? `${kind}, ${FORK_LABELS[fork.state]}` : kind
}

function formatPointTable(points: PointWithCost[]): string[] {
  const verification = ({ verification: last, verified, applied, missingParent }: PointSummary) => {
    if (missingParent) return 'BASE MISSING'
    if (applied?.isVerified && !verified) return 'applied to standby'
    return last ? `${last.depth} ${last.ok ? 'passed' : 'FAILED'}` : 'unverified'
  }
  const rows = points.map((point) => [
    point.source,
    point.id,
    formatLocalTime(point.createdAt, 'seconds'),
    describeKind(point),
    formatBytes(point.storedBytes),
    formatFreedBytes(point),
    ...(point.hasNewerRecords ? ['unknown', 'unknown'] : [verification(point), point.held ? 'held' : '']),
    point.tags.join(','),
    point.repositories?.join(',') ?? '',
    point.storageClasses?.join(',') ?? '',
    point.parents.at(-1) ?? '',
  ])
  const repositoryHeading = points.some(({ repositories }) => repositories) ? 'in' : ''
  const classHeading = points.some(({ storageClasses }) => storageClasses) ? 'class' : ''
  const baseHeading = points.some(({ parents }) => parents.length > 0) ? 'delta of' : ''
  const headings = [
    'source',
    'id',
    `taken (${getLocalTimeZone()})`,
    'kind',
    'stored',
    'deletion frees',
    'verification',
    'hold',
    'tags',
  ]
  return formatColumns([[...headings, repositoryHeading, classHeading, baseHeading], ...rows])
}

function formatManifest(manifest: Manifest): Lines {
  const { consistency, reference, chunkIndex } = manifest
  const delta = reference ? undefined : describeParents(manifest.parents)
  return [
    `${manifest.source} ${manifest.id} (${manifest.driver}, ${manifest.kind})`,
    `created ${manifest.createdAt}, completed ${manifest.completedAt}, signed by ${manifest.signature?.keyId}`,
    manifest.description && `description: ${manifest.description}`,
    `${formatBytes(manifest.sizeBytes)} in ${manifest.fileCount} files, ${formatBytes(manifest.storedBytes)} compressed and encrypted`,
    delta &&
      `${delta}; a restore reads ${formatBytes(listStoredObjects(manifest).reduce((sum, { storedBytes }) => sum + storedBytes, 0))}`,
    ...describePages(manifest.sizeBytes, consistency.pages),
    `consistent at ${[consistency.lsn, consistency.restorePoint, consistency.time].filter(Boolean).join(', ')}`,
    ...(consistency.dataTime
      ? [
          `read from a ${manifest.kind === 'recovered' ? 'recovery' : 'replica'} that had all writes up to ${consistency.dataTime}`,
        ]
      : []),
    reference && `engine ${reference.engine}: ${reference.label}, WAL ${reference.walStart} to ${reference.walStop}`,
    ...manifest.artifacts.map((artifact) => formatArtifact(artifact, manifest.id)),
    chunkIndex && `chunk index for later deltas: ${formatBytes(chunkIndex.storedBytes)}`,
    ...Object.entries(manifest.versions).map(([name, version]) => `version ${name}: ${version}`),
    ...formatWarnings(manifest.warnings),
    ...omissionLines(manifest.omissions),
  ]
}

function formatArtifact({ key, part, role, storedBytes, blake3, bases = [] }: Artifact, id: string): string {
  const [owner = id] = listOwnerIds([key])
  const origin = owner !== id ? `, stored in ${owner}` : bases.length > 0 ? ', a delta' : ''
  return `artifact ${part} (${role}): ${formatBytes(storedBytes)}${origin}, blake3 ${blake3.slice(0, 16)}…`
}

function formatVerificationRecord({
  depth,
  ok,
  completedAt,
  checks,
  method,
  schemaVerifiedIn,
  walReplay,
}: VerificationRecord): string[] {
  if (walReplay) return [`at ${completedAt}, ${formatWalReplay(walReplay)}`]
  const schema = schemaVerifiedIn
    ? `${schemaVerifiedIn} has the same schema, and was`
    : 'no recovery point with this schema was'
  if (method)
    return [`applied to the warm standby at ${completedAt}: its digests match; ${schema} verified from scratch`]
  const failed = checks.filter((check) => !check.ok)
  return [
    `verification (${depth}) ${ok ? 'passed' : 'FAILED'} at ${completedAt}: ${checks.length - failed.length} of ${checks.length} checks`,
    ...failed.map((check) => `  FAILED ${formatFailedCheck(check)}`),
  ]
}

function formatHold({ acceptsShrink, acceptsGap, sighting, repair, promotion, held, actor, at, reason }: Hold): string {
  if (promotion) return `the warm standby was promoted to ${promotion.database} on ${promotion.server} at ${at}`
  if (repair)
    return `the source was repaired at ${at}: ${reason}${repair.from === undefined ? '' : ` from ${repair.from}`}`
  if (sighting) return `the cluster was on timeline ${sighting.timeline} at ${at}: ${reason}`
  const action = held ? 'held' : 'released'
  return `${acceptsShrink ? 'shrink accepted' : acceptsGap ? 'gap accepted' : action} by ${actor} at ${at}: ${reason}`
}

function formatImportResult({
  source,
  dryRun,
  imported,
  alreadyImported,
  remaining,
  skipped,
  skippedCount,
}: ImportResult): string[] {
  return [
    `${source}: ${imported.length} ${dryRun ? 'would be imported' : 'imported'}, ${alreadyImported} imported before, ${skippedCount} skipped`,
    ...imported.flatMap(({ id, from, kind, createdAt, sizeBytes, warnings }) => [
      `  ${id ?? `${kind} of ${createdAt}`}  ${formatBytes(sizeBytes)}  ${from}`,
      ...warnings.map((warning) => `    ${formatWarning(warning)}`),
    ]),
    ...skipped.map(({ from, reason, damaged }) => `  ${damaged ? 'BROKEN ' : 'skipped'} ${from}  ${reason}`),
    ...(skippedCount > skipped.length ? [`  skipped ${skippedCount - skipped.length} more`] : []),
    ...(remaining > 0 ? [`${remaining} more remain: run the command again to import them`] : []),
    ...(imported.length > 0 && !dryRun
      ? [
          `To verify them: holdfast verify ${source} --unverified. To see which ones retention keeps: holdfast prune ${source} --dry-run`,
        ]
      : []),
  ]
}

function formatReplicationReport({ replicas, warnings }: ReplicationReport): string[] {
  return [
    ...replicas.flatMap(
      ({
        to,
        replicated,
        returned = [],
        bytes: sent,
        verified,
        skipped,
        unlistedSkips = 0,
        walArchives = [],
        pruned,
      }) => [
        `${to}: ${replicated.length} replicated, ${formatBytes(sent)}, ${verified} verified there`,
        ...replicated.map((id) => `  replicated ${id}`),
        ...returned.map((id) => `  copied ${id} to the source's own repository`),
        ...walArchives.map(
          ({ archive, segments, bytes: size }) =>
            `  WAL    ${archive}: ${plural(segments, 'segment')}, ${formatBytes(size)}`,
        ),
        ...skipped.map(({ id, reason }) => `  skipped ${id}  ${reason}`),
        ...(unlistedSkips > 0 ? [`  skipped ${unlistedSkips} more`] : []),
        ...formatPruned(pruned),
      ],
    ),
    ...formatWarnings(warnings),
  ]
}

/** Connects to Temporal only if the archives of a source need it, because its client takes long to load. */
async function listMarkedPoints({ config, services }: CollectorOptions, source?: string): Promise<PointListing> {
  const connection = Object.values(config.sources).some(hasSeparateArchives)
    ? (await import('../../util/network/temporal-connection.ts')).createConnection(config.temporal)
    : undefined
  return listPointsWithForks({ config, services, client: connection?.connected }, source).finally(() =>
    connection?.close(),
  )
}
