/** Uploads a staged snapshot together with the cluster metadata and the configuration of every node. */
import { join } from 'node:path'
import { createOmissions } from '../../core/omissions.ts'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import type { Omission, Artifact, Inventory } from '../../core/records.ts'
import { startChain } from '../../process/chain.ts'
import {
  buildNodeCommand,
  listNodes,
  type RaftClusterInfo,
  type RaftContext,
  type RaftNode,
  readClusterInfo,
  readNodeFile,
  runOnNode,
  shellLine,
} from './client.ts'
import type { BackupOutput, BackupRequest } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import { getArchiveForBackup } from './wal.ts'
import {
  CLUSTER_PART,
  type ClusterRecord,
  configPart,
  diffListings,
  digestFiles,
  FILES_PART,
  type ListedNodeFile,
  STATE_PART,
  sumFileBytes,
  tarScript,
} from './artifacts.ts'
import {
  stagedFilesDir,
  findStagedSnapshot,
  CLUSTER_INFO_FILE,
  listStagedFiles,
  type StagedSnapshot,
  stagingDirPath,
  digestListing,
} from './snapshot.ts'

export async function uploadBackup(
  origin: RaftContext,
  context: DriverContext,
  { id }: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  const { config, source } = origin
  const { signal } = context
  const stage = await findStagedSnapshot(origin, id, signal)
  const node = listNodes(config).find(({ name }) => name === stage?.node)
  if (!stage || !node)
    throw errors.notFound(`Cannot find the snapshot of ${id} on any reachable node`, { object: id, next: 'start the backup again' })
  const folder = stagingDirPath(node, source, id)
  const before = await listStagedFiles(node, folder, signal)
  if (digestListing(before) !== stage.sha256) throw snapshotChangedError(node, id, 'since it was taken')
  context.onProgress({ phase: 'upload', totalBytes: sumFileBytes(before) })
  const state = await storeTar(node, stagedFilesDir(folder), { part: STATE_PART, role: 'state', required: true }, context, sink)
  // The snapshot is inconsistent if the engine modified it during the upload.
  const wrong = diffListings(before, await listStagedFiles(node, folder, signal))
  if (wrong.length > 0) throw snapshotChangedError(node, id, `while it was uploaded: ${wrong[0]}`)
  const files = await sink.storeBytes({ part: FILES_PART, role: 'index', required: true, bytes: Buffer.from(JSON.stringify(before)) })
  const record = await readClusterRecord(origin, node, folder, signal)
  const cluster = await sink.storeBytes({
    part: CLUSTER_PART,
    role: 'metadata',
    required: true,
    bytes: Buffer.from(JSON.stringify(record)),
  })
  const configs = await storeConfigs(origin, context, sink)
  const wal = await getArchiveForBackup(origin, node, signal)
  return {
    artifacts: [state, files, cluster, ...configs.artifacts],
    consistency: { time: stage.at, snapshot: stage.name },
    inventory: { ...buildInventory(origin, stage, before, record), ...(wal.archive !== undefined && { wal: { archive: wal.archive } }) },
    sizeBytes: sumFileBytes(before),
    fileCount: before.length,
    warnings: [...buildPauseWarnings(stage), ...(wal.warning === undefined ? [] : [wal.warning])],
    omissions: configs.omissions,
  }
}

function snapshotChangedError(node: RaftNode, id: string, when: string): HoldfastError {
  return errors.integrity(`the snapshot of ${id} on ${node.name} changed ${when}`, {
    object: id,
    next: 'start the backup again; if it happens again, check the disk of the node',
  })
}

type ArtifactDescriptor = Pick<Artifact, 'part' | 'role' | 'required'>

async function storeTar(
  node: RaftNode,
  folder: string,
  part: ArtifactDescriptor,
  { signal }: DriverContext,
  sink: ArtifactSink,
): Promise<Artifact> {
  const chain = startChain([buildNodeCommand(node, `set -e; ${tarScript(folder)}`)], { signal })
  try {
    const artifact = await sink.storeStream({ ...part, stream: chain.stdout })
    await chain.done
    return artifact
  } catch (error) {
    throw signal.aborted ? errors.cancelled('the upload was cancelled', { object: folder, cause: error }) : error
  } finally {
    await chain.stop()
  }
}

/** Uploads each node's configuration. An unavailable node is recorded as an omission and does not fail the backup. */
async function storeConfigs(
  { config }: RaftContext,
  context: DriverContext,
  sink: ArtifactSink,
): Promise<{ artifacts: Artifact[]; omissions: Omission[] }> {
  const artifacts: Artifact[] = []
  const omissions = createOmissions()
  for (const node of listNodes(config)) {
    context.onProgress({ phase: `configuration of ${node.name}` })
    try {
      artifacts.push(await storeTar(node, node.configDir, { part: configPart(node.name), role: 'config', required: false }, context, sink))
    } catch (error) {
      if (context.signal.aborted) throw error
      omissions.add({ cause: 'unavailable', reason: messageOf(error) }, [`the configuration of ${node.name}`])
    }
  }
  return { artifacts, omissions: omissions.list() }
}

async function readClusterRecord(
  { config }: RaftContext,
  node: RaftNode,
  folder: string,
  signal: AbortSignal,
): Promise<ClusterRecord & { id: string }> {
  const text = await readNodeFile(node, join(folder, CLUSTER_INFO_FILE), signal)
  const { info } = text === undefined ? await readClusterInfo(config, node, signal) : { info: JSON.parse(text) as RaftClusterInfo }
  const nameOf = (addr: string) => listNodes(config).find((one) => one.addr === addr)?.name
  const members = (info.members ?? []).map(({ addr }) => ({ addr, ...(nameOf(addr) !== undefined && { node: nameOf(addr) as string }) }))
  return { id: info.cluster ?? '', members, info: text ?? JSON.stringify(info) }
}

function buildInventory(
  { config }: RaftContext,
  stage: StagedSnapshot,
  files: readonly ListedNodeFile[],
  { id, members }: ClusterRecord & { id: string },
): Inventory {
  return {
    cluster: { id, members: members.length, nodes: listNodes(config).length },
    members: Object.fromEntries(members.flatMap(({ node, addr }) => (node === undefined ? [] : [[node, addr]]))),
    snapshot: {
      index: stage.index,
      'entries at least': stage.entriesAtLeast,
      'entries at most': stage.entriesAtMost,
      sha256: digestFiles(selectSnapshotFiles(files)),
    },
    files: { count: files.length, bytes: sumFileBytes(files), sha256: digestFiles(files) },
    ...(stage.pausedSeconds !== undefined && { pause: { seconds: Math.round(stage.pausedSeconds * 1000) / 1000 } }),
  }
}

/** Returns the snapshot's files, with paths relative to the node's snapshot directory. */
const selectSnapshotFiles = (files: readonly ListedNodeFile[]): ListedNodeFile[] =>
  files.flatMap((file) => (file.name.startsWith('snapshots/') ? [{ ...file, name: file.name.slice('snapshots/'.length) }] : []))

function buildPauseWarnings({ pausedByOthers }: StagedSnapshot): string[] {
  return pausedByOthers ? ['somebody else had paused writes before the backup, and they are still paused'] : []
}

/** Returns the current size in bytes of a node's snapshots and store. */
export async function measureNodeBytes(node: RaftNode, { config: { folders } }: RaftContext, signal: AbortSignal): Promise<number> {
  const output = await runOnNode(
    node,
    `cd ${shellLine(node.dataDir)}; du -sb ${shellLine(folders.snapshots, folders.store)} 2>/dev/null | cut -f1 || true`,
    { signal },
  )
  return output.split('\n').reduce((sum, size) => sum + Number(size || 0), 0)
}
