/**
 * Restores a recovery point to a local data directory and, if `scratch` is configured, starts a node on a copy of it.
 */
import { join } from 'node:path'
import { hasErrorCode } from '../../core/errors.ts'
import { toWalTarget } from '../../core/wal/pitr-plan.ts'
import { run } from '../../util/process/run.ts'
import type { RestoreOutput } from '../../driver-kit/job.ts'
import {
  configPart,
  type RaftRestoreJob,
  relativeConfigDir,
  restoredDataDir,
  scratchNodeDir,
  unpackPart,
  unpackState,
} from './artifacts.ts'
import { buildOfflineCommand, listNodes, sh, toCommand } from './client.ts'
import { addressFilePath, copyForScratchNode, describeLocalNode, startScratchNode } from './scratch.ts'
import { localWalDir, replayWal } from './wal.ts'

export async function restore(job: RaftRestoreJob): Promise<RestoreOutput> {
  const { config, dir, manifest, options, signal } = job
  const to = job.stopAt ?? toWalTarget(options)
  job.onProgress({ phase: 'restore', bytes: 0, totalBytes: manifest.sizeBytes })
  await unpackState(job, describeLocalNode(job), restoredDataDir(dir))
  job.onProgress({ phase: 'configuration' })
  await unpackConfigs(job)

  // A replay or a node works on a copy, so that the restored files can still be compared with the manifest.
  const needsCopy = to !== undefined || config.scratch !== undefined
  if (needsCopy) await copyForScratchNode(job)
  const runLocally = async (command: string[]) => (await run(toCommand(command), { signal })).stdout
  const replayed =
    to && (await replayWal(job, to, { dataDir: scratchNodeDir(dir), walDir: localWalDir(dir), run: runLocally }))
  // A failed start is ignored here, because verification reports it with its cause.
  if (config.scratch)
    await startScratchNode(job, config.scratch.start).catch((error: unknown) => {
      if (signal.aborted || !hasErrorCode(error, 'PROCESS_FAILED', 'PROCESS_TIMEOUT', 'SOURCE_UNREACHABLE')) throw error
    })
  const connection = needsCopy ? scratchNodeDir(dir) : restoredDataDir(dir)
  const inspect = config.scratch
    ? ['cat', addressFilePath(dir)]
    : buildOfflineCommand(config, restoredDataDir(dir), 'verify-checksums')
  const target = { kind: 'scratch', dir, connection, database: manifest.source, connect: sh`${inspect}` } as const
  return {
    ...replayed,
    target: { ...target, hasExternalData: config.scratch !== undefined },
    bytes: manifest.sizeBytes,
  }
}

/**
 * Unpacks the backed-up configuration files of each node to `<job.dir>/config/<node>`.
 *
 * Some clusters keep their configuration inside the data directory, and their admin commands may need it there. For
 * such a cluster, the first backed-up node's files are unpacked into the restored data directory instead.
 */
async function unpackConfigs(job: RaftRestoreJob): Promise<void> {
  const parts = job.manifest.artifacts.filter(({ role }) => role === 'config').map(({ part }) => part)
  const subdir = relativeConfigDir(job.config)
  const first = listNodes(job).find(({ name }) => parts.includes(configPart(name)))
  for (const part of parts) {
    const name = part.slice('config-'.length, -'.tar'.length)
    const folder =
      subdir !== undefined && name === first?.name
        ? join(restoredDataDir(job.dir), subdir)
        : join(job.dir, 'config', name)
    await unpackPart(job, describeLocalNode(job), part, folder)
  }
}
