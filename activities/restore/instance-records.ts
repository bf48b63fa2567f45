/**
 * Stores a record in the directory of each restored instance. The directory is the only state, so an instance is listed and expires even
 * after Temporal's state was lost, and without any request to a repository.
 */
import { constants } from 'node:fs'
import { type FileHandle, open, readdir } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { isPostgres } from '../../src/config/schema.ts'
import { DEFAULT_INSTANCE_EXPIRY } from '../../src/config/schema/source-common.ts'
import type { ListedInstance } from '../../src/contract/instances.ts'
import { parseDurationSeconds } from '../../src/core/format.ts'
import { formatConnectCommand } from '../../src/core/shell.ts'
import type { RestoredInstance } from '../../src/drivers/job.ts'
import { INSTANCE_RECORD_FILE } from '../../src/drivers/kit/scratch-dir.ts'
import { countRowChanges } from '../../src/postgres/instance-use.ts'
import { processesIn } from '../../src/process/find-processes.ts'
import { writeDurably } from '../../src/repository/stores/durable-files.ts'
import { ifMissing } from '../../src/repository/stores/missing-files.ts'
import { getSourceConfig, type Services } from '../runtime/services.ts'
import { INSTANCE_NAME } from './instance-dirs.ts'

/** The stored description of a restored instance. */
export interface InstanceRecord extends Omit<ListedInstance, 'state'> {
  dir: string
  /** The names of the processes that ran in `dir` after the restore. Empty if the instance has no server. */
  serverNames: string[]
  /** For PostgreSQL: the connection string, and the server's count of changed rows after the restore. */
  postgres?: { connection: string; rowChanges: string }
}

type InstanceOrigin = Pick<InstanceRecord, 'source' | 'host' | 'recoveryPoint' | 'recoveredTo' | 'owner' | 'destination'>

/** Records a newly restored instance, and returns the time at which it expires, or undefined if the source's instances never expire. */
export async function recordInstance(services: Services, target: RestoredInstance, origin: InstanceOrigin): Promise<string | undefined> {
  const { dir, connection } = target
  const config = getSourceConfig(services.config, origin.source)
  const { instanceExpiry = DEFAULT_INSTANCE_EXPIRY } = config
  const now = Date.now()
  const expiresAt = instanceExpiry === 'never' ? undefined : new Date(now + parseDurationSeconds(instanceExpiry) * 1000).toISOString()
  await writeInstanceRecord({
    ...origin,
    instance: basename(dir),
    dir,
    connect: formatConnectCommand(target),
    createdAt: new Date(now).toISOString(),
    expiresAt,
    keptBecause: expiresAt ? undefined : 'instanceExpiry is never',
    serverNames: [...new Set((await processesIn(dir)).map(({ name }) => name))],
    postgres: isPostgres(config) ? { connection, rowChanges: await countRowChanges(connection) } : undefined,
  })
  return expiresAt
}

/** Replaces the record of an instance atomically. */
export const writeInstanceRecord = ({ dir, ...record }: InstanceRecord): Promise<void> =>
  writeDurably(join(dir, INSTANCE_RECORD_FILE), JSON.stringify(record))

/**
 * Returns the record in an instance's directory, or undefined if it is missing or unreadable. Ignores a file that another user wrote: the
 * scratch directory may be /tmp, where a forged record could make the worker run a driver's cleanup on that user's files.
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

/** Returns the records of all configured sources on this machine that were restored through the task queue of one of `hosts`. */
export async function listInstanceRecords(services: Services, hosts: readonly (string | undefined)[]): Promise<InstanceRecord[]> {
  const sourcesByRoot = Map.groupBy(Object.entries(services.config.sources), ([, source]) => services.scratchRoot(source))
  const records: InstanceRecord[] = []
  for (const [root, sources] of sourcesByRoot)
    for (const entry of await readdir(root, { withFileTypes: true }).catch(ifMissing([]))) {
      const record = entry.isDirectory() && INSTANCE_NAME.test(entry.name) ? await readInstanceRecord(join(root, entry.name)) : undefined
      if (record && hosts.includes(record.host) && sources.some(([name]) => name === record.source)) records.push(record)
    }
  return records
}
