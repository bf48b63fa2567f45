/**
 * Stores a record in the directory of each restored instance. The directory is the only state, so an instance is listed
 * and expires even after Temporal's state was lost, and without any request to a repository.
 */
import { hash } from 'node:crypto'
import { constants } from 'node:fs'
import { type FileHandle, open, readdir } from 'node:fs/promises'
import { basename, join } from 'node:path'
import type { FailoverGroupConfig } from '../../src/config/schema.ts'
import { DEFAULT_INSTANCE_EXPIRY } from '../../src/driver-kit/source-config.ts'
import type { ListedInstance } from '../../src/contract/instances.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { parseDurationMs } from '../../src/core/format.ts'
import { formatConnectCommand } from '../../src/core/shell.ts'
import type { RestoredInstance } from '../../src/driver-kit/job.ts'
import { INSTANCE_RECORD_FILE, syncFileSystem } from '../../src/driver-kit/scratch-dir.ts'
import { checkUnchanged } from '../../src/postgres/instance/instance-use.ts'
import { stopInstance } from '../../src/postgres/instance/isolated-instance.ts'
import { processesIn } from '../../src/util/process/find-processes.ts'
import { writeDurably } from '../../src/util/filesystem/durable-files.ts'
import { ifMissing } from '../../src/util/filesystem/missing-files.ts'
import { toSuperuserConnection } from '../../src/postgres/restore/restore-sessions.ts'
import { buildRetiredSettings } from '../../src/config/discovery/retired-sources.ts'
import type { AttemptContext } from '../runtime/heartbeat-context.ts'
import { getSourceConfig, type Services } from '../runtime/services.ts'
import { INSTANCE_NAME } from './instance-dirs.ts'
import { getTraits } from '../../src/drivers/registry.ts'

/** The stored description of a restored instance. */
export interface InstanceRecord extends Omit<ListedInstance, 'state'> {
  dir: string
  /** The names of the processes that ran in `dir` after the restore. Empty if the instance has no server. */
  serverNames: string[]
  /** For PostgreSQL: a superuser's connection string, and the last result of `checkUnchanged`. */
  postgres?: { connection: string; nextTransaction?: string }
  /** Set if the server was shut down cleanly after the restore, and can be started again. */
  restartOptions?: RestoredInstance['restartOptions']
  /** True if the server runs only while a copy-back needs it. */
  isOnDemand?: boolean
  /** For a preview: a hash that is equal for the previews of one repair, and the time (ISO 8601) when it began. */
  preview?: { repairKey: string; startedAt: string }
  /** The ID of the run that is restoring the instance. Absent once the restore has finished. */
  unfinishedRunId?: string
  /** The ID of the source's repository. It distinguishes the instances of different installations on this machine. */
  repositoryId?: string
  /** True if the source is no longer in the configuration. */
  isRetired?: boolean
  /**
   * For a rehearsal: the failover group that runs in `dir`, with its generated passwords. Such an instance always stays
   * unfinished.
   */
  scratchGroup?: FailoverGroupConfig
}

type InstanceOrigin = Pick<
  InstanceRecord,
  'source' | 'host' | 'recoveryPoint' | 'recoveredTo' | 'owner' | 'destination' | 'tables'
>

/** Describes a restore that has ended in the preview of a repair. */
export interface PreviewOrigin {
  /** The JSON values that distinguish the repair from others of the same source, owner and tables. */
  repair: unknown[]
  /** True if the user has asked for an instance to query. */
  needsServer: boolean
}

/**
 * Records a newly restored instance, and stops the server of a preview that needs none. By default, an instance expires
 * only if Holdfast can detect changes to it: it is a PostgreSQL server, or consists only of files.
 */
export async function recordInstance(
  services: Services,
  target: RestoredInstance,
  origin: InstanceOrigin,
  preview?: PreviewOrigin,
): Promise<Pick<RestoreReport, 'expiresAt' | 'isServerStopped'>> {
  const { dir } = target
  const connect = formatConnectCommand(target)
  const config = getSourceConfig(services.config, origin.source)
  const serverNames = [...new Set((await processesIn(dir)).map(({ name }) => name))]
  const connection = getTraits(config).connection ? await toSuperuserConnection(target.connection) : undefined
  const postgres =
    connection === undefined ? undefined : { connection, nextTransaction: await checkUnchanged(connection) }
  const isObservable = postgres !== undefined || (serverNames.length === 0 && !target.hasExternalData)
  const expiry = config.instanceExpiry ?? (isObservable ? DEFAULT_INSTANCE_EXPIRY : 'never')
  const reason = config.instanceExpiry ? 'instanceExpiry is never' : 'Holdfast cannot detect changes to it'
  const lifetime = expiry === 'never' ? { keptBecause: reason } : { expiresAt: addToNow(expiry) }

  // The server has run without fsync, so its files must be flushed before the record promises that it can start again.
  const restartOptions = preview && !preview.needsServer ? target.restartOptions : undefined
  if (restartOptions) {
    await stopInstance({ dataDir: join(dir, 'data') })
    await syncFileSystem(dir)
  }

  const createdAt = new Date().toISOString()
  const startedAt = (await readInstanceRecord(dir))?.createdAt ?? createdAt
  const repair = [origin.source, origin.owner, origin.tables?.toSorted(), preview?.repair]
  await writeInstanceRecord({
    ...origin,
    ...lifetime,
    instance: basename(dir),
    dir,
    connect,
    createdAt,
    serverNames,
    postgres,
    restartOptions,
    isOnDemand: restartOptions && true,
    preview: preview && { repairKey: hash('sha256', JSON.stringify(repair)), startedAt },
    repositoryId: getRepositoryId(services, origin.source),
    isRetired: Boolean(services.retiredSource) || undefined,
  })
  return { expiresAt: lifetime.expiresAt, isServerStopped: restartOptions && true }
}

/**
 * Records that a restore into `dir` has begun, so that the directory expires if neither the attempt nor its run can
 * remove it.
 */
export function recordUnfinishedInstance(
  services: Services,
  { host, runId }: AttemptContext,
  { source, recoveryPoint, dir }: Pick<InstanceRecord, 'source' | 'recoveryPoint' | 'dir'>,
  expiry: string = DEFAULT_INSTANCE_EXPIRY,
) {
  const times = { createdAt: new Date().toISOString(), expiresAt: addToNow(expiry) }
  const origin = {
    source,
    host,
    recoveryPoint,
    unfinishedRunId: runId,
    repositoryId: getRepositoryId(services, source),
  }
  return writeInstanceRecord({ ...origin, ...times, instance: basename(dir), dir, connect: '', serverNames: [] })
}

/** Returns the ID of a source's repository, if the configuration has one. */
export const getRepositoryId = ({ config }: Services, source: string): string | undefined =>
  config.repositories[getSourceConfig(config, source).repository]?.id

const addToNow = (duration: string): string => new Date(Date.now() + parseDurationMs(duration)).toISOString()

/** Replaces the record of an instance atomically. */
export const writeInstanceRecord = ({ dir, ...record }: InstanceRecord): Promise<void> =>
  writeDurably(join(dir, INSTANCE_RECORD_FILE), JSON.stringify(record))

/**
 * Returns the record in an instance's directory, or undefined if it is missing or unreadable. Ignores a file that
 * another user wrote: the scratch directory may be /tmp, where a forged record could make the worker run a driver's
 * cleanup on that user's files.
 */
export async function readInstanceRecord(dir: string): Promise<InstanceRecord | undefined> {
  let file: FileHandle | undefined
  try {
    file = await open(join(dir, INSTANCE_RECORD_FILE), constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK)
    if ((await file.stat()).uid !== process.getuid?.()) return undefined
    const record = JSON.parse(await file.readFile('utf8')) as InstanceRecord
    return record.instance === basename(dir) ? { ...record, dir } : undefined
  } catch {
    return undefined
  } finally {
    await file?.close()
  }
}

/**
 * Returns the records of all configured and retired sources on this machine that were restored through the task queue
 * of one of `hosts`.
 */
export async function listInstanceRecords(
  services: Services,
  hosts: readonly (string | undefined)[],
): Promise<InstanceRecord[]> {
  const { config } = services
  const sourcesByRoot = Map.groupBy(Object.entries(config.sources), ([, source]) => services.scratchRoot(source))
  const retiredRoot = services.scratchRoot(buildRetiredSettings(config))
  if (!sourcesByRoot.has(retiredRoot)) sourcesByRoot.set(retiredRoot, [])
  const isOwn = ({ repositoryId, isRetired }: InstanceRecord) =>
    repositoryId ? Object.values(config.repositories).some(({ id }) => id === repositoryId) : !isRetired
  const records: InstanceRecord[] = []
  for (const [root, sources] of sourcesByRoot)
    for (const entry of await readdir(root, { withFileTypes: true }).catch(ifMissing([]))) {
      const record =
        entry.isDirectory() && INSTANCE_NAME.test(entry.name)
          ? await readInstanceRecord(join(root, entry.name))
          : undefined
      if (!record || !hosts.includes(record.host) || !isOwn(record)) continue
      if (sources.some(([name]) => name === record.source) || record.isRetired) records.push(record)
    }
  return records
}
