/** Uploads a staged snapshot together with the cluster metadata and the configuration of every node. */
import { errors, messageOf } from '../../core/errors.ts'
import { createOmissions } from '../../core/points/omissions.ts'
import type { Artifact } from '../../core/records/schemas.ts'
import { startChain } from '../../util/process/pipeline.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { toWarnings } from '../../core/warnings.ts'
import {
  CLUSTER_PART,
  configPart,
  diffListings,
  digestFiles,
  FILES_PART,
  listNodeFiles,
  STATE_PART,
  sumFileBytes,
} from './artifacts.ts'
import { buildNodeCommand, clusterInfoSchema, listNodes, type RaftNode, sh } from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import { findStagedSnapshot, stagedFilesDir } from './snapshot.ts'
import { getArchiveForBackup } from './wal.ts'

type RaftBackupJob = BackupJob<RaftClusterConfig>

export async function backup(job: RaftBackupJob): Promise<BackupOutput> {
  const { id } = job.request
  const nodes = listNodes(job)
  const staged = await findStagedSnapshot(job, id)
  const node = nodes.find(({ name }) => name === staged?.node)
  if (!staged || !node)
    throw errors.notFound(`Cannot find the snapshot of ${id} on any reachable node`, {
      object: id,
      next: 'start the backup again',
    })
  const changedError = (when: string) =>
    errors.integrity(`the snapshot of ${id} on ${node.name} changed ${when}`, {
      object: id,
      next: 'start the backup again; if it happens again, check the disk of the node',
    })
  const folder = stagedFilesDir(node, job.source, id)
  const files = await listNodeFiles(node, folder)
  const bytes = sumFileBytes(files)
  if (digestFiles(files) !== staged.sha256) throw changedError('since it was taken')
  job.onProgress({ phase: 'upload', totalBytes: bytes })
  const state = await storeTar(job, node, folder, { part: STATE_PART, role: 'state', required: true })
  // The snapshot is inconsistent if the engine modified it during the upload.
  const [difference] = diffListings(files, await listNodeFiles(node, folder))
  if (difference) throw changedError(`while it was uploaded: ${difference}`)

  const info = clusterInfoSchema.parse(JSON.parse(staged.clusterInfo))
  const members = info.members.map(({ addr }) => ({ addr, node: nodes.find((member) => member.addr === addr)?.name }))
  const cluster = { id: info.cluster ?? '', members, info: staged.clusterInfo }
  const storeJson = (part: string, role: Artifact['role'], value: object) =>
    job.sink.storeBytes({ part, role, required: true, bytes: Buffer.from(JSON.stringify(value)) })
  const metadata = [await storeJson(FILES_PART, 'index', files), await storeJson(CLUSTER_PART, 'metadata', cluster)]
  const configs = await storeConfigs(job)
  const { archive, warning } = await getArchiveForBackup(node)
  const warnings = toWarnings('wal-missing', warning)
  if (staged.pause?.byOthers)
    warnings.unshift({
      id: 'check-failed',
      message: 'writes were paused outside Holdfast before the backup, and are still paused',
    })
  // Hash the snapshot with paths relative to the node's snapshot directory, because `pruneSnapshots` must compute the
  // same digest.
  const snapshotFiles = files.flatMap(({ name, ...file }) =>
    name.startsWith('snapshots/') ? { ...file, name: name.slice('snapshots/'.length) } : [],
  )
  return {
    artifacts: [state, ...metadata, ...configs.artifacts],
    consistency: { time: staged.at, snapshot: staged.name },
    inventory: {
      cluster: { id: cluster.id, members: members.length, nodes: nodes.length },
      members: Object.fromEntries(
        members.flatMap(({ node: name, addr }) => (name === undefined ? [] : [[name, addr]])),
      ),
      snapshot: {
        index: staged.index,
        'entries at least': staged.entriesAtLeast,
        'entries at most': staged.entriesAtMost,
        sha256: digestFiles(snapshotFiles),
      },
      files: { count: files.length, bytes, sha256: staged.sha256 },
      ...(staged.pause && { pause: { seconds: staged.pause.seconds } }),
      ...(archive !== undefined && { wal: { archive } }),
    },
    sizeBytes: bytes,
    fileCount: files.length,
    warnings,
    omissions: configs.omissions,
  }
}

/** Uploads a directory on a node as a tar archive with numeric owner IDs. Fails if a file changes while it is read. */
async function storeTar(
  { signal, sink }: RaftBackupJob,
  node: RaftNode,
  folder: string,
  part: Pick<Artifact, 'part' | 'role' | 'required'>,
) {
  const chain = startChain(
    [buildNodeCommand(node, sh`cd ${folder}; tar --create --file=- --format=pax --numeric-owner .`)],
    { signal },
  )
  try {
    const artifact = await sink.storeChunked({ ...part, stream: chain.stdout })
    await chain.done
    return artifact
  } finally {
    await chain.stop()
  }
}

/** Uploads each node's configuration. An unavailable node is recorded as an omission and does not fail the backup. */
async function storeConfigs(job: RaftBackupJob) {
  const artifacts: Artifact[] = []
  const omissions = createOmissions()
  for (const node of listNodes(job)) {
    job.onProgress({ phase: `configuration of ${node.name}` })
    try {
      artifacts.push(
        await storeTar(job, node, node.configDir, { part: configPart(node.name), role: 'config', required: false }),
      )
    } catch (error) {
      if (job.signal.aborted) throw error
      omissions.add({ id: 'node-config', cause: 'unavailable', reason: messageOf(error) }, [
        `the configuration of ${node.name}`,
      ])
    }
  }
  return { artifacts, omissions: omissions.list() }
}
