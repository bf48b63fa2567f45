/** Restores a recovery point to a local data directory and, if `scratch` is configured, starts a node on a copy of it. */
import { mkdir, rename, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import { stopMarked } from '../../process/find-processes.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { requireManifestPart } from '../kit/manifest.ts'
import type { RestoreOutput, ReplayStopTarget } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { createMarkedDir, removeMarkedDir, requireMarkedDir } from '../kit/scratch-dir.ts'
import { buildCommand, listNodes, type RaftContext } from './client.ts'
import {
  getStateLayout,
  nodeOfConfig,
  readFileListing,
  relativeConfigDir,
  resolveConfigDir,
  restoredDataDir,
  scratchNodeDir,
  scratchWalDir,
  STATE_PART,
  sumFileBytes,
  untarScript,
} from './artifacts.ts'
import {
  describeReplicaWal,
  fetchSegments,
  getReplayUntil,
  hasPassedTarget,
  planReplay,
  type ReplayStop,
  requireTargetReached,
  toReplayError,
} from './wal.ts'
import { copyForNode, startScratchNode } from './scratch.ts'
import { describeCommand } from '../../process/command.ts'
import { orCancelled } from '../kit/cancelled.ts'

export interface RaftRestoreOptions {
  dir: string
  to?: ReplayStopTarget
}

export async function restore(
  origin: RaftContext,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, to }: RaftRestoreOptions,
): Promise<RestoreOutput> {
  const { config } = origin
  try {
    await destroyScratch(dir)
    await createMarkedDir(dir)
    await unpackRecoveryPoint(origin, context, manifest, source, dir)
    const replayed = to ? await replayWal(origin, context, manifest, dir, to) : undefined
    if (config.scratch) await tryStartScratchNode(origin, context, dir, replayed !== undefined)
    const connection = config.scratch || replayed ? scratchNodeDir(dir) : restoredDataDir(dir)
    return {
      ...replayed,
      target: { kind: 'scratch', dir, connection, database: manifest.source, connect: await buildInspectCommand(origin, dir) },
      bytes: sumFileBytes(await readFileListing(manifest, source)),
    }
  } catch (error) {
    await destroyScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

/** Starts the scratch node. A failed start is ignored here, because verification reports it with its cause. */
async function tryStartScratchNode(
  { config }: RaftContext,
  { signal, onProgress }: DriverContext,
  dir: string,
  replayed: boolean,
): Promise<void> {
  onProgress({ phase: 'start a node' })
  if (!replayed) await copyForNode(config, dir)
  await startScratchNode(config, dir, signal).catch((error: unknown) => {
    const damage = error instanceof HoldfastError && ['PROCESS_FAILED', 'PROCESS_TIMEOUT', 'SOURCE_UNREACHABLE'].includes(error.code)
    if (signal.aborted || !damage) throw error
  })
}

/** Replays the WAL on a copy, so that the restored files can still be compared with the manifest. */
async function replayWal(
  origin: RaftContext,
  context: DriverContext,
  manifest: Manifest,
  dir: string,
  to: ReplayStopTarget,
): Promise<Pick<RestoreOutput, 'notes' | 'warnings'> & { stoppedAt: ReplayStop }> {
  const { config } = origin
  const route = await planReplay(origin, to, manifest)
  await copyForNode(config, dir)
  await fetchSegments(route, scratchWalDir(dir), context)
  context.onProgress({ phase: 'replay' })
  const command = buildCommand(config, 'walReplay', { dataDir: scratchNodeDir(dir), walDir: scratchWalDir(dir), until: getReplayUntil(to) })
  const { stdout } = await run(command, { signal: context.signal }).catch((error: unknown) => {
    throw toReplayError(error, route, context.signal)
  })
  const [notes, lacking] = hasPassedTarget(stdout) ? [describeReplicaWal(route), []] : [[], describeReplicaWal(route)]
  const warnings = [...lacking, ...route.archive.damaged]
  return {
    stoppedAt: requireTargetReached(stdout, to, manifest, route),
    ...(notes.length > 0 && { notes }),
    ...(warnings.length > 0 && { warnings }),
  }
}

export async function unpackRecoveryPoint(
  origin: RaftContext,
  { signal, onProgress }: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  dir: string,
): Promise<void> {
  const { config } = origin
  const data = restoredDataDir(dir)
  const unpacked = join(dir, 'unpacked')
  onProgress({ phase: 'restore', bytes: 0, totalBytes: manifest.sizeBytes })
  await unpack(manifest, source, STATE_PART, unpacked)
  for (const [part, place] of Object.entries(getStateLayout(config))) {
    await mkdir(dirname(join(data, place)), { recursive: true, mode: 0o700 })
    await rename(join(unpacked, part), join(data, place)).catch((error: NodeJS.ErrnoException) => {
      // Only a cold backup contains a store.
      if (error.code !== 'ENOENT') throw error
    })
  }
  await rm(unpacked, { recursive: true, force: true })
  signal.throwIfAborted()
  onProgress({ phase: 'configuration' })
  for (const artifact of manifest.artifacts) {
    const name = nodeOfConfig(artifact)
    if (name !== undefined) await unpack(manifest, source, artifact.part, join(dir, 'config', name))
  }
  await moveConfigIntoDataDir(origin, manifest, dir)
}

/** Moves the first available node configuration into the data directory, if the source keeps it there. Offline commands may need it. */
async function moveConfigIntoDataDir({ config }: RaftContext, manifest: Manifest, dir: string): Promise<void> {
  const names = listNodes(config).map(({ name }) => name)
  const captured = manifest.artifacts.flatMap((artifact) => nodeOfConfig(artifact) ?? [])
  const first = names.find((name) => captured.includes(name))
  if (first === undefined || relativeConfigDir(config) === undefined) return
  const place = resolveConfigDir(restoredDataDir(dir), config)
  await mkdir(dirname(place), { recursive: true })
  await rename(join(dir, 'config', first), place)
}

async function unpack(manifest: Manifest, source: ArtifactSource, part: string, folder: string): Promise<void> {
  await mkdir(folder, { recursive: true, mode: 0o700 })
  await source.feed(requireManifestPart(manifest, part), { program: 'sh', args: ['-c', untarScript(folder)] })
}

async function buildInspectCommand({ config }: RaftContext, dir: string): Promise<string> {
  if (config.scratch) return `cat ${quoteShellArg(join(dir, 'node.json'))}`
  return describeCommand(buildCommand(config, 'verifyChecksums', { dataDir: restoredDataDir(dir) }))
}

/** Stops the scratch node and removes its directory. Idempotent, and may be called from any process. */
export async function destroyScratch(dir: string): Promise<void> {
  await requireMarkedDir(dir)
  await stopMarked(dir)
  await removeMarkedDir(dir)
}
