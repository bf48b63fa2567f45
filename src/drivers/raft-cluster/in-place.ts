/**
 * Restore in place for a Raft cluster: checks the preconditions, then stages and verifies the data next to the first node's data directory.
 */
import { rm } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { startChain } from '../../process/chain.ts'
import { orCancelled } from '../kit/cancelled.ts'
import { requireConfirmed } from '../kit/confirm.ts'
import { requireManifestPart } from '../kit/manifest.ts'
import type { InPlaceRestore } from '../legacy.ts'
import type { DriverRestoreOptions, ReplayStopTarget } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  buildCommand,
  buildNodeCommand,
  existsOnNode,
  getFreeBytes,
  getShellError,
  listNodes,
  type RaftContext,
  type RaftNode,
  runLongOnNode,
  runOnNode,
  shellLine,
  siblingPath,
} from './client.ts'
import {
  diffListings,
  getStateLayout,
  type ListedNodeFile,
  readFileListing,
  relativeConfigDir,
  STATE_PART,
  sumFileBytes,
  untarScript,
} from './artifacts.ts'
import { fetchSegments, getReplayUntil, planReplay, requireNewArchive, requireTargetReached, toReplayError } from './wal.ts'
import { provisionNodes } from './node-lifecycle.ts'
import { listNodeFiles } from './snapshot.ts'
import { rollBackCommit, replaceCluster } from './replace-cluster.ts'

export function createInPlaceRestore(origin: RaftContext): InPlaceRestore {
  return {
    fingerprint: () => computeFingerprint(origin),
    async check(manifest, confirm, choice) {
      requireServices(origin)
      await requireConfirmedCluster(origin, manifest, confirm)
      if (choice?.to !== undefined) await planReplay(origin, { time: choice.to }, manifest)
      await requireNewArchive(origin, manifest)
      // Skip the space check for a machine that has yet to be provisioned.
      const [first] = listNodes(origin.config)
      if (!origin.config.provision || (await getShellError(first)) === undefined)
        await requireSpace(await requireFirstNode(origin), manifest.sizeBytes)
    },
    stage: (context, manifest, source, place) => stageRestore(origin, context, manifest, source, place),
    commit: async (manifest, confirm, stagedId, filling) =>
      replaceCluster(
        origin,
        manifest,
        { confirm, made: stagedId ?? '', confirmed: () => requireConfirmedCluster(origin, manifest, confirm) },
        filling?.context,
      ),
    async rollback(manifest) {
      await rollBackCommit(origin)
      for (const node of listNodes(origin.config)) if ((await getShellError(node)) === undefined) await removeStagingDirs(node, manifest)
    },
  }
}

/** Identifies the live data by the inode of the first node's Raft directory, which works even if the cluster is down. */
async function computeFingerprint({ config: { nodes, folders, provision: hook } }: RaftContext): Promise<string> {
  const [first] = listNodes({ nodes })
  if (hook && (await getShellError(first)) !== undefined) return `${first.name}:${first.dataDir}:absent`
  const raft = shellLine(join(first.dataDir, folders.raft))
  const inode = (await runOnNode(first, `if [ -e ${raft} ]; then stat -c %i ${raft}; else echo absent; fi`)).trim()
  return `${first.name}:${first.dataDir}:${inode}`
}

async function requireConfirmedCluster(origin: RaftContext, manifest: Manifest, confirm: string): Promise<void> {
  const target = `the cluster of ${Object.keys(origin.config.nodes).join(', ')}`
  requireConfirmed(manifest, confirm, {
    fingerprint: await computeFingerprint(origin),
    name: target,
    meaning: 'this is the cluster to replace',
  })
}

/** Requires `service` commands for every node. A node that keeps running would rejoin with its old data. */
function requireServices({ config }: RaftContext): void {
  const lacking = listNodes(config).filter(({ service }) => !service)
  if (lacking.length === 0) return
  throw errors.sourceUnfit(`Cannot restore in place: there is no command to stop and start ${lacking.map(({ name }) => name).join(', ')}`, {
    object: lacking[0]?.name ?? '',
    next: `set nodes.${lacking[0]?.name}.service.stop and start, like [ssh, ${lacking[0]?.name}, systemctl, stop, neumann]`,
  })
}

async function requireFirstNode({ config }: RaftContext): Promise<RaftNode> {
  const [first] = listNodes(config)
  const why = await getShellError(first)
  if (why === undefined) return first
  throw errors.sourceUnreachable(`Cannot read the files of ${first.name}: ${why}`, {
    object: first.name,
    next: `correct nodes.${first.name}.shell, or put another node first in nodes`,
  })
}

async function requireSpace(node: RaftNode, need: number): Promise<void> {
  const free = await getFreeBytes(node)
  if (free >= need) return
  throw errors.spaceShort(
    `Cannot restore in place: ${node.name} has ${free} bytes free next to ${node.dataDir}, and the restore needs ${need}`,
    { object: node.name, next: 'free space there, or set asideDir to another folder on the same file system' },
  )
}

const stagingPrefix = ({ id }: Manifest): string => `restore-${id}-`

async function removeStagingDirs(node: RaftNode, manifest: Manifest): Promise<void> {
  const begin = siblingPath(node, stagingPrefix(manifest))
  await runOnNode(
    node,
    `if [ -d ${shellLine(dirname(begin))} ]; then ${shellLine('find', dirname(begin), '-mindepth', '1', '-maxdepth', '1', '-name', `${basename(begin)}*`)} -exec rm -rf -- {} +; fi`,
  )
}

async function stageRestore(
  origin: RaftContext,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  given?: { dir: string; choice: DriverRestoreOptions },
): Promise<{ database: string; stagedId: string; bytes: number }> {
  const { signal } = context
  await provisionNodes(origin, context, manifest, source)
  const node = await requireFirstNode(origin)
  await removeStagingDirs(node, manifest)
  const files = await readFileListing(manifest, source)
  await requireSpace(node, sumFileBytes(files))
  // Use a new directory in each attempt, so that a stale attempt cannot write to this attempt's data.
  const folder = siblingPath(node, `${stagingPrefix(manifest)}${crypto.randomUUID().slice(0, 8)}`)
  try {
    await unpackAndCheck(origin, context, manifest, source, { node, folder, files })
    if (given?.choice.to !== undefined)
      await replayWalOnNode(origin, context, manifest, { node, folder, dir: given.dir, to: { time: given.choice.to } })
    await setOwner(origin, node, folder, signal)
    await runOnNode(node, shellLine('sync', '-f', folder), { signal })
    return { database: manifest.source, stagedId: `${node.name}/${basename(folder)}`, bytes: sumFileBytes(files) }
  } catch (error) {
    await removeStagingDirs(node, manifest)
    throw orCancelled(error, signal, `the restore on ${node.name}`, folder)
  }
}

interface StagingTarget {
  node: RaftNode
  folder: string
  files: readonly ListedNodeFile[]
}

async function unpackAndCheck(
  origin: RaftContext,
  { signal, onProgress }: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  place: StagingTarget,
): Promise<void> {
  const { config } = origin
  const { node, folder, files } = place
  const unpacked = join(folder, 'unpacked')
  onProgress({ phase: `fill ${node.name}`, bytes: 0, totalBytes: sumFileBytes(files) })
  await runOnNode(node, `${shellLine('mkdir', '-p', unpacked)}; ${shellLine('chmod', '700', folder)}`, { signal })
  await source.feed(requireManifestPart(manifest, STATE_PART), buildNodeCommand(node, `set -e; ${untarScript(unpacked)}`))
  const wrong = diffListings(files, await listNodeFiles(node, unpacked, signal))
  if (wrong.length > 0) throw mismatchError(manifest, node, wrong.join('; '))
  for (const [part, below] of Object.entries(getStateLayout(config))) {
    const to = join(folder, below)
    await runOnNode(
      node,
      `${shellLine('mkdir', '-p', dirname(to))}; if [ -e ${shellLine(join(unpacked, part))} ]; then ${shellLine('mv', '-T', join(unpacked, part), to)}; fi`,
      { signal },
    )
  }
  await runOnNode(node, shellLine('rm', '-rf', unpacked), { signal })
  const inside = relativeConfigDir(config)
  if (inside !== undefined && (await existsOnNode(node, node.configDir, signal)))
    await runOnNode(
      node,
      `${shellLine('mkdir', '-p', dirname(join(folder, inside)))}; ${shellLine('cp', '-a', '-T', node.configDir, join(folder, inside))}`,
      { signal },
    )
  onProgress({ phase: `check on ${node.name}` })
  const { program, args } = buildCommand(config, 'verifyChecksums', { dataDir: folder })
  await runLongOnNode(node, shellLine(program, ...args), { signal }).catch((error: unknown) => {
    if (signal.aborted || !(error instanceof HoldfastError) || error.code !== 'PROCESS_FAILED') throw error
    throw mismatchError(manifest, node, error.message)
  })
}

/** Copies the WAL segments to the node and replays them offline on the staging directory. */
async function replayWalOnNode(
  origin: RaftContext,
  context: DriverContext,
  manifest: Manifest,
  { node, folder, dir, to }: Pick<StagingTarget, 'node' | 'folder'> & { dir: string; to: ReplayStopTarget },
): Promise<void> {
  const { signal } = context
  const route = await planReplay(origin, to, manifest)
  const localWalDir = join(dir, 'wal')
  const remoteWalDir = `${folder}-wal`
  try {
    await rm(localWalDir, { recursive: true, force: true })
    await fetchSegments(route, localWalDir, context)
    context.onProgress({ phase: `replay on ${node.name}` })
    await runOnNode(node, shellLine('mkdir', '-p', remoteWalDir), { signal })
    const chain = startChain(
      [
        { program: 'tar', args: ['--create', '--file=-', `--directory=${localWalDir}`, '.'] },
        buildNodeCommand(node, `set -e; ${untarScript(remoteWalDir)}`),
      ],
      { signal },
    )
    chain.stdout.resume()
    await chain.done
    const { program, args } = buildCommand(origin.config, 'walReplay', { dataDir: folder, walDir: remoteWalDir, until: getReplayUntil(to) })
    const output = await runLongOnNode(node, shellLine(program, ...args), { signal }).catch((error: unknown) => {
      throw toReplayError(error, route, signal)
    })
    requireTargetReached(output, to, manifest, route)
  } finally {
    await rm(dir, { recursive: true, force: true })
    await runOnNode(node, shellLine('rm', '-rf', '--', remoteWalDir))
  }
}

function mismatchError({ source, id }: Manifest, node: RaftNode, what: string): HoldfastError {
  return errors.verifyFailed(`the restored data on ${node.name} differs from the backup: ${what}`, {
    object: `${source}/${id}`,
    next: `holdfast verify ${source} ${id}; if that fails, choose another recovery point; if not, check the disk of ${node.name}`,
  })
}

/** Changes the owner to `owner` if it is configured. Otherwise copies the owner of the data directory, if running as root. */
async function setOwner({ config: { owner } }: RaftContext, node: RaftNode, folder: string, signal: AbortSignal): Promise<void> {
  const to = owner === undefined ? shellLine(`--reference=${node.dataDir}`) : shellLine(owner)
  const give = `${shellLine('chown', '-R')} ${to} ${shellLine('--', folder)}`
  await runOnNode(node, owner === undefined ? `if [ "$(id -u)" = 0 ] && [ -e ${shellLine(node.dataDir)} ]; then ${give}; fi` : give, {
    signal,
  })
}
