/** Chooses the number of jobs and the index memory of a restore. docs/sources.md states these rules. */
import { availableParallelism } from 'node:os'
import { MAX_JOBS } from '../../contract/restore-request.ts'
import { errors } from '../../core/errors.ts'
import { queryRow, withClient } from '../connection/client.ts'
import { isBehindPooler } from '../connection/poolers.ts'
import { getMemoryLimit, readAvailableMemory } from '../../util/process/memory.ts'
import { countFreeSlots } from '../dump/parallel-limits.ts'

const MIB = 1024 ** 2
/** A job is added only if each can have this much memory for an index. */
const MIN_INDEX_BYTES = 128 * MIB
const MAX_INDEX_BYTES = 1024 * MIB
/** The worker's memory for each job, which covers its downloads and its comparison. */
const WORKER_BYTES_PER_JOB = 256 * MIB

/** The finished tables are compared while pg_restore runs its own jobs. */
export const SESSIONS_PER_JOB = 2
/** The sessions of pg_restore's leader and of the progress report. */
const OTHER_SESSIONS = 2

export interface LoadSize {
  jobs: number
  /** The `maintenance_work_mem` of each job. */
  indexMemory: string
}

/** The memory in bytes for the indexes of all jobs and of one job, and further limits on the number of jobs. */
type Resources = { totalBytes: number; jobBytes: number; limits: number[] }

function divideResources({ totalBytes, jobBytes, limits }: Resources, requestedJobs: number | undefined): LoadSize {
  const jobs = requestedJobs ?? Math.max(1, Math.floor(Math.min(...limits, totalBytes / MIN_INDEX_BYTES, MAX_JOBS)))
  return { jobs, indexMemory: `${Math.max(1, Math.floor(Math.min(jobBytes, totalBytes / jobs) / MIB))}MB` }
}

/** Returns the cores and the free memory in bytes that the worker has, within the limits of its container. */
export const readMachine = async () => ({ cores: availableParallelism(), freeBytes: await readAvailableMemory() })

/**
 * Sizes a load into an instance of Holdfast's own: one job for each core, and a quarter of the free memory.
 *
 * @param sourceKb - The source's `maintenance_work_mem`, which its indexes may need.
 */
export function sizeInstanceLoad(
  { cores, freeBytes }: Awaited<ReturnType<typeof readMachine>>,
  { requestedJobs, sourceKb = 0 }: { requestedJobs?: number; sourceKb?: number } = {},
): LoadSize {
  const jobBytes = Math.max(MAX_INDEX_BYTES, sourceKb * 1024)
  return divideResources({ totalBytes: freeBytes / 4, jobBytes, limits: [cores] }, requestedJobs)
}

const SERVER_SIZE_SQL = `select current_setting('max_parallel_workers')::int as workers,
  pg_size_bytes(current_setting('shared_buffers'))::float8 as "bufferBytes",
  pg_size_bytes(current_setting('maintenance_work_mem'))::float8 as "maintenanceBytes"`

/**
 * Sizes a load into a server that others use. A server does not report its cores or memory, so its settings stand for
 * them. With PostgreSQL's defaults, the result is two jobs with 128 MB each.
 *
 * @throws SOURCE_UNFIT if the requested jobs need more connections than are free.
 */
export async function sizeServerLoad(connection: string, requestedJobs?: number): Promise<LoadSize> {
  const { workers, bufferBytes, maintenanceBytes, freeSlots } = await withClient(connection, {}, async (client) => ({
    ...(await queryRow<Record<'workers' | 'bufferBytes' | 'maintenanceBytes', number>>(client, SERVER_SIZE_SQL)),
    freeSlots: await countFreeSlots(client, { isForLoad: true }),
  }))
  const countJobs = (slots: number) => Math.max(1, Math.floor((slots - OTHER_SESSIONS) / SESSIONS_PER_JOB))
  if (requestedJobs !== undefined && requestedJobs > countJobs(freeSlots))
    throw errors.sourceUnfit(
      `Cannot restore with ${requestedJobs} jobs: each needs up to ${SESSIONS_PER_JOB} connections, and the server has ${freeSlots} free`,
      { object: '--jobs', next: `use --jobs ${countJobs(freeSlots)} or fewer, or leave the option out` },
    )

  // The free connections of a pool are unknown.
  const cores = isBehindPooler(connection) ? 2 : Math.max(2, workers / 2)
  const limits = [cores, countJobs(freeSlots / 2), getMemoryLimit() / WORKER_BYTES_PER_JOB]
  const totalBytes = Math.max(2 * MIN_INDEX_BYTES, bufferBytes / 2)
  return divideResources({ totalBytes, jobBytes: Math.max(MIN_INDEX_BYTES, maintenanceBytes), limits }, requestedJobs)
}
