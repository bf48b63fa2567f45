/**
 * Restores a cluster in place, or onto a host that has no cluster yet.
 *
 * The backup is staged and verified next to the data directory, and then swapped in. The live server finishes the recovery, so that its new
 * timeline is archived from the start.
 */
import { mkdir, readdir, readFile, stat } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { writeDurably } from '../../storage/durable.ts'
import { parseLsn, segmentName, segmentOf } from '../../core/wal.ts'
import { shellWord } from '../../core/shell.ts'
import { requireConfirmed } from '../common/confirm.ts'
import type { ArtifactSource, DriverContext, LiveRestore, RestoreChoice, Swapped, UserAssertion } from '../driver.ts'
import { collationWarnings } from '../postgres-common/collations.ts'
import { withClient } from '../postgres-common/connect.ts'
import { destroyInstance, stopInstance } from '../postgres-common/instance.ts'
import { majorOf, versionOfFiles } from '../postgres-common/programs.ts'
import { backupOf } from './bases.ts'
import { type RestoreEngine, withWal } from './engine.ts'
import { type Ending, endingOf } from './live-ending.ts'
import { fingerprintOf, type LivePlace, lookAt, requireStopped } from './live-place.ts'
import { replicationEffects } from './live-replication.ts'
import { forgetRecovery, guarded, settle } from './live-settings.ts'
import { reload, type Started, type Writable } from './live-start.ts'
import { asideOf, ended, exchange, type Exchanged, putBack } from './live-swap.ts'
import { chosen, fillCopy, type Restoring } from './restore.ts'
import { requireSpace } from './space.ts'
import { switchAndAwait } from './switch-wal.ts'
import { verifyPhysical } from './verify.ts'

export interface LiveOn {
  place: LivePlace
  /** The engine as configured on this host. */
  engine: Pick<RestoreEngine, 'archive' | 'hasWal' | 'tablespaces' | 'serveWal'>
  restoring(manifest: Manifest, source: ArtifactSource): Promise<Restoring>
  assertions: readonly UserAssertion[]
}

/** File in the staging directory that stores the `InPlaceRecoveryTarget`. */
const ENDING_FILE = 'holdfast-ending.json'
const QUIET: DriverContext = { signal: new AbortController().signal, onProgress: () => {} }

/** Creates the check, stage, commit and rollback steps of a restore in place, for both physical drivers. */
export function createLive(on: LiveOn): LiveRestore {
  return {
    fingerprint: () => fingerprintOf(on.place),
    async check(manifest, confirm, choice) {
      const place = on.place
      const { standby } = await lookAt(place)
      if (standby)
        throw new HoldfastError('SOURCE_UNFIT', `Cannot restore ${place.dataDir} in place: it is a standby, and copies its primary`, {
          object: place.dataDir,
          next: 'restore the primary in place, then rebuild this standby',
        })
      await requireCluster(place, manifest, confirm)
      await requireVersion(place, manifest)
      await requireSpace(dirname(place.dataDir), manifest.sizeBytes, 'move the data directory to a larger disk')
      if (!place.service) await requireStopped(place)
      await refuseTablespaces(on.engine, manifest)
      await endingOf(on.engine, manifest, chosen(choice))
    },
    restoreAside: (context, manifest, source, given) => restoreAside(on, context, manifest, source, given?.choice),
    async swap(manifest, confirm, made = '', filling) {
      const place = on.place
      const context = filling?.context ?? QUIET
      const wanted = {
        made,
        confirmed: () => requireCluster(place, manifest, confirm),
        stillWanted: async () => filling?.stillWanted?.(),
      }
      const workDir = join(asideOf(place.dataDir, made), 'engine')
      const done = await withWal(on.engine, { workDir, signal: context.signal }, (signal) =>
        exchange(place, manifest, wanted, { ...context, signal }),
      )
      return finish(on, place, made, done, context)
    },
    async removeAside(manifest) {
      await putBack(on.place, QUIET)
      await removeAsides(on.place, manifest)
    },
  }
}

async function requireCluster(place: LivePlace, manifest: Manifest, confirm: string): Promise<void> {
  const fingerprint = await fingerprintOf(place)
  const absent = fingerprint.endsWith(':absent')
  const effects = absent || confirm === fingerprint ? [] : await replicationEffects(place.dataDir, place.connection)
  requireConfirmed(manifest, confirm, {
    fingerprint,
    target: absent ? `the place of the cluster, where none is yet, has` : `the cluster in ${place.dataDir} has`,
    meaning: absent
      ? 'this is where it belongs'
      : `this is the cluster to replace (${['it loses all writes after the restored moment', ...effects].join('; ')})`,
  })
}

/** Rejects a backup from another major version. After an upgrade, the `service` commands start binaries that cannot read the old files. */
async function requireVersion({ dataDir }: LivePlace, { source, id, versions }: Manifest): Promise<void> {
  const live = await versionOfFiles(dataDir)
  const taken = versions['postgresql']
  if (live === undefined || taken === undefined || majorOf(live) === majorOf(taken)) return
  const of = `it is a backup of PostgreSQL ${majorOf(taken)}, and ${dataDir} is of PostgreSQL ${majorOf(live)}`
  throw new HoldfastError('VERSION_UNFIT', `Cannot restore ${id} in place: ${of}`, {
    object: dataDir,
    next: `restore to a new instance, and copy back what you need: holdfast restore ${source} ${id}`,
  })
}

async function restoreAside(
  on: LiveOn,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  choice: RestoreChoice | undefined,
): Promise<{ database: string; oid: string; bytes: number }> {
  const place = on.place
  const { dataDir, osUser } = place
  await mkdir(dirname(dataDir), { recursive: true, mode: 0o755 })
  await putBack(place, context)
  await removeAsides(place, manifest)
  // Each attempt uses its own directory name, so that a stale attempt that resumes cannot write into the new staging directory.
  const dir = `${asidePrefix(dataDir, manifest)}${crypto.randomUUID().slice(0, 4)}`
  try {
    const ending = await endingOf(on.engine, manifest, chosen(choice))
    const restoring = await on.restoring(manifest, source)
    const filled = await fillCopy(restoring, context, manifest, { dir, to: ending.aside })
    const { engine, ownWal, guard, restored } = filled
    await requireEqual(on, restoring, context, manifest, restored.target)
    await stopInstance({ dataDir: join(dir, 'data') })
    const { stop } = ending.live ?? filled
    const timeline = ending.live?.target ?? filled.timeline
    const fromArchive = guarded(engine.restoreCommand({ dataDir, workDir: join(dir, 'engine') }), ownWal)
    const restoreCommand = guard(fromArchive, { elsewhere: true })
    await settle(dir, dataDir, { stop, timeline, restoreCommand }, osUser)
    await writeDurably(join(dir, ENDING_FILE), JSON.stringify(ending))
    return { database: dataDir, oid: `${basename(dir)}/${(await stat(join(dir, 'data'))).ino}`, bytes: restored.bytes }
  } catch (error) {
    await destroyInstance(dir).catch(() => {})
    throw error
  }
}

async function requireEqual(
  { assertions }: LiveOn,
  by: Pick<Restoring, 'binDir' | 'osUser'>,
  context: DriverContext,
  manifest: Manifest,
  target: Parameters<typeof verifyPhysical>[3],
): Promise<void> {
  const found = await verifyPhysical(by, context, manifest, target, { depth: 'restore', assertions })
  const red = found.filter(({ ok }) => !ok)
  if (red.length === 0) return
  throw new HoldfastError(
    'VERIFY_FAILED',
    red.map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`).join('; '),
    {
      object: `${manifest.source}/${manifest.id}`,
      next: `holdfast verify ${manifest.source} ${manifest.id} --depth full; if that fails, use another recovery point`,
    },
  )
}

/** Rejects backups with external tablespaces, because the replaced cluster's files occupy their locations. */
async function refuseTablespaces(engine: LiveOn['engine'], manifest: Manifest): Promise<void> {
  const [first] = await engine.tablespaces(backupOf(manifest).label)
  if (first === undefined) return
  throw new HoldfastError('SOURCE_UNFIT', 'Cannot restore in place: the cluster has tablespaces outside its data directory', {
    object: `tablespace ${basename(first)}`,
    next: 'restore to a new instance, or stop the server and restore by hand with pgbackrest restore --tablespace-map-all',
  })
}

const asidePrefix = (dataDir: string, { id }: Manifest): string => `${dataDir}.${id}-`

async function removeAsides({ dataDir }: LivePlace, manifest: Manifest): Promise<void> {
  const prefix = basename(asidePrefix(dataDir, manifest))
  const names = await readdir(dirname(dataDir)).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return [] as string[]
    throw error
  })
  for (const name of names) if (name.startsWith(prefix)) await destroyInstance(join(dirname(dataDir), name))
}

async function finish(on: LiveOn, place: LivePlace, made: string, { kept, started }: Exchanged, context: DriverContext): Promise<Swapped> {
  const { dataDir, osUser } = place
  const aside = asideOf(dataDir, made)
  const ending = await readFile(join(aside, ENDING_FILE), 'utf8').then(
    (text) => JSON.parse(text) as Ending,
    () => undefined,
  )
  const warnings: string[] = []
  if (started) {
    await forgetRecovery(dataDir, osUser)
    await reload(place)
    warnings.push(...(await lacking(on, place, started, ending, context)), ...(await movedTablespaces(dataDir)))
  } else warnings.push(`start the server on ${dataDir}: it finishes its recovery, and then accepts writes`)
  await ended(place, made)
  return {
    database: dataDir,
    ...(kept !== undefined && { keptAs: kept }),
    notes: [
      ...(ending ? [`it continues from ${ending.said}`] : []),
      ...(started && 'lsn' in started ? [`it accepts writes on timeline ${started.timeline}, since ${started.lsn}`] : []),
      ...(kept === undefined ? [] : [`the old cluster is kept at ${kept}. To delete it: rm -r ${shellWord(kept)}`]),
      ...(started
        ? []
        : [
            `when it accepts writes: rm -r ${shellWord(aside)}, and remove the lines about the recovery from ${dataDir}/postgresql.auto.conf`,
          ]),
      ...(started && 'unseen' in started ? ['when the connection of the source works again, check it: holdfast doctor'] : []),
      'replication slots are not backed up, and old standbys cannot follow: create the slots, and clone each standby again that is not reported as streaming',
      ...(await replicationEffects(kept, place.connection)),
    ],
    ...(warnings.length > 0 && { warnings }),
  }
}

/**
 * Warns about tablespaces created after the backup. The replaced cluster occupies the locations in the WAL, so replay created them inside
 * the data directory.
 */
async function movedTablespaces(dataDir: string): Promise<string[]> {
  const found = await readdir(join(dataDir, 'pg_tblspc'))
  return found.map(
    (oid) =>
      `the tablespace ${oid}, which was created after the backup, is now inside the data directory, and pgBackRest refuses that: create another one, move its tables there, and drop it`,
  )
}

async function lacking(
  on: LiveOn,
  place: LivePlace,
  started: Started,
  ending: Ending | undefined,
  context: DriverContext,
): Promise<string[]> {
  if ('lsn' in started) {
    const collations = await withClient(place.connection, {}, collationWarnings)
    return [...(await short(place, started, ending)), ...(await unarchived(on, place, context)), ...collations]
  }
  return [
    `the server on ${place.dataDir} has finished its recovery, but Holdfast cannot tell whether it accepts writes and archives: ${started.unseen}`,
  ]
}

/** Warns if the new timeline branched off before the end of the archive. */
async function short({ dataDir }: LivePlace, { timeline }: Writable, ending: Ending | undefined): Promise<string[]> {
  if (ending?.newest === undefined) return []
  const file = join(dataDir, 'pg_wal', `${timeline.toString(16).toUpperCase().padStart(8, '0')}.history`)
  const history = await readFile(file, 'utf8').catch(() => undefined)
  if (history === undefined)
    return [`Holdfast cannot tell whether replay reached the end of the archive, ${ending.newest}: ${file} cannot be read`]
  const [, lsn = '0/0'] = history.trim().split('\n').at(-1)?.split('\t') ?? []
  const last = segmentName(
    { timeline: ending.live?.timeline ?? 0, number: segmentOf(parseLsn(lsn) - 1n, ending.segmentBytes) },
    ending.segmentBytes,
  )
  return last >= ending.newest ? [] : [`replay ended at ${lsn}, before the end of the archive, ${ending.newest}`]
}

/** Warns if the restored cluster does not archive WAL, because its new writes would not be recoverable. */
async function unarchived({ engine }: LiveOn, { connection }: LivePlace, context: DriverContext): Promise<string[]> {
  return switchAndAwait(engine, connection, context).then(
    () => [],
    (error: unknown) => (context.signal.aborted ? Promise.reject(error) : [`it does not archive: ${messageOf(error)}`]),
  )
}
