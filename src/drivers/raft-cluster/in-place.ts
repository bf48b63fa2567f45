/**
 * Restore in place for a Raft cluster: checks the preconditions, then stages and verifies the data next to the first
 * node's data.
 */
import { rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { type RecoveryTargetSpec, toWalTarget } from '../../core/wal/pitr-plan.ts'
import { startChain } from '../../util/process/pipeline.ts'
import type { InPlace } from '../../driver-kit/driver.ts'
import { readPart } from '../../driver-kit/manifest.ts'
import {
  diffListings,
  FILES_PART,
  type ListedNodeFile,
  listStateFiles,
  type RaftRestoreJob,
  relativeConfigDir,
  STATE_DIRS,
  unpackState,
  untarScript,
} from './artifacts.ts'
import {
  buildNodeCommand,
  buildOfflineCommand,
  existsOnNode,
  getShellError,
  listNodes,
  listReachableNodes,
  type RaftNode,
  requireNodeSpace,
  requireShell,
  runLongOnNode,
  runOnNode,
  sh,
} from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import { provisionNodes, requireService } from './node-lifecycle.ts'
import { replaceCluster, rollBackCommit, type StagedData } from './replace-cluster.ts'
import { localWalDir, planReplay, replayWal, requireNewArchive } from './wal.ts'

export const inPlace: InPlace<RaftClusterConfig, StagedData> = {
  restoreOptions: ['time', 'endOfLog'],

  /**
   * Returns an identifier of the live cluster (its fingerprint), which the operator must enter to confirm that the
   * cluster may be overwritten. It contains the inode number of the first node's Raft directory, which can be read even
   * if the cluster is down.
   */
  async identify(job) {
    const [first] = listNodes(job)
    const readInode = sh`if [ -e ${first.dataDir}/raft ]; then stat -c %i ${first.dataDir}/raft; else echo absent; fi`
    const inode = (await awaitsProvisioning(first)) ? 'absent' : (await runOnNode(first, readInode)).trim()
    const name = `the cluster of ${Object.keys(job.config.nodes).join(', ')}`
    return { fingerprint: `${first.name}:${first.dataDir}:${inode}`, name, condition: 'this is the cluster to replace' }
  },

  async check(job) {
    const { manifest, options } = job
    const nodes = listNodes(job)
    // A node that keeps running would rejoin with its old data.
    for (const node of nodes) requireService(node)
    const target = toWalTarget(options)
    if (target) await planReplay(job, target, manifest)
    await requireNewArchive(job, manifest)
    for (const node of await listReachableNodes(job)) await requireSameFileSystem(node)
    if (await awaitsProvisioning(nodes[0])) return
    await requireShell(nodes[0], ', or list another node first under "nodes"')
    await requireNodeSpace(nodes[0], manifest.sizeBytes, 'restore in place')
  },

  async stage(job) {
    const { manifest, options } = job
    const [node] = listNodes(job)
    await provisionNodes(job)
    // Repeat this check, because `check` skipped the machines that were not provisioned yet.
    for (const member of listNodes(job)) await requireSameFileSystem(member)
    await removeStagingDirs(node, manifest)
    await requireNodeSpace(node, manifest.sizeBytes, 'restore in place')
    // Use a new directory in each attempt, so that a stale attempt cannot write to this attempt's data.
    const dir = `${stagingPrefix(node, manifest)}${crypto.randomUUID().slice(0, 8)}`
    await unpackAndCheck(job, node, dir)
    const target = toWalTarget(options)
    if (target) await replayWalOnNode(job, node, dir, target)
    await runOnNode(node, setOwnerScript(node, dir), sh`sync -f ${dir}`)
    return { database: manifest.source, staged: { node: node.name, dir }, bytes: manifest.sizeBytes }
  },

  commit: replaceCluster,

  async rollback({ config, manifest }) {
    await rollBackCommit(config)
    for (const node of await listReachableNodes({ config })) await removeStagingDirs(node, manifest)
  },
}

/**
 * Returns true if the node is unreachable and the source has a `provision` command, which will create the missing
 * machine.
 */
const awaitsProvisioning = async (node: RaftNode) =>
  node.config.provision !== undefined && (await getShellError(node)) !== undefined

/**
 * Throws SOURCE_UNFIT unless the node's data directory and its parent are on the same mount, and its state directories
 * are plain directories of that mount.
 *
 * A restore in place moves data between the two with `mv`, which is atomic only within a mount. An interrupted move
 * across mounts would leave a partial copy, and the rollback would replace the live data with that copy.
 */
async function requireSameFileSystem(node: RaftNode): Promise<void> {
  const { name, dataDir } = node
  if (!(await existsOnNode(node, dataDir))) return
  const parent = dirname(dataDir)
  const identifyMount = (path: string) => runOnNode(node, sh`stat -L -c %d ${path}; df --output=target ${path}`)
  const mount = await identifyMount(dataDir)
  for (const path of STATE_DIRS.map((dir) => join(dataDir, dir))) {
    const isLink = (await runOnNode(node, sh`if [ -L ${path} ]; then echo link; fi`)) !== ''
    if (isLink || ((await existsOnNode(node, path)) && (await identifyMount(path)) !== mount))
      throw errors.sourceUnfit(
        `Cannot restore in place: ${path} on ${name} is a link or a mount point, which the restore cannot keep`,
        {
          object: name,
          next: `make it a plain folder of ${dataDir}, or restore to a new instance`,
        },
      )
  }
  if (mount === (await identifyMount(parent))) return
  throw errors.sourceUnfit(
    `Cannot restore in place: ${dataDir} on ${name} is not on the same file system as ${parent}`,
    {
      object: name,
      next: `move the data into a subdirectory of its file system, and set nodes.${name}.dataDir to the real path of that directory`,
    },
  )
}

const stagingPrefix = ({ dataDir }: RaftNode, { id }: Manifest): string => `${dataDir}.restore-${id}-`

const removeStagingDirs = (node: RaftNode, manifest: Manifest) =>
  runOnNode(node, sh`rm -rf -- ${stagingPrefix(node, manifest)}*`)

async function unpackAndCheck(job: RaftRestoreJob, node: RaftNode, dir: string): Promise<void> {
  const { manifest } = job
  const mismatchError = (detail: string) =>
    errors.verifyFailed(`the restored data on ${node.name} differs from the backup: ${detail}`, {
      object: `${manifest.source}/${manifest.id}`,
      next: `holdfast verify ${manifest.source} ${manifest.id}; if that fails, choose another recovery point; if not, check the disk of ${node.name}`,
    })
  const files = JSON.parse(await readPart(manifest, job.artifacts, FILES_PART)) as ListedNodeFile[]
  job.onProgress({ phase: `stage on ${node.name}`, bytes: 0, totalBytes: manifest.sizeBytes })
  await unpackState(job, node, dir)
  const differences = diffListings(files, await listStateFiles(node, dir))
  if (differences.length > 0) throw mismatchError(differences.join('; '))
  // Offline commands may need the configuration, if the node keeps it in its data directory.
  const configDir = relativeConfigDir(job.config)
  if (configDir !== undefined && (await existsOnNode(node, node.configDir)))
    await runOnNode(
      node,
      sh`mkdir -p ${dirname(join(dir, configDir))}; cp -a -T ${node.configDir} ${join(dir, configDir)}`,
    )
  job.onProgress({ phase: `check on ${node.name}` })
  await runLongOnNode(node, sh`${buildOfflineCommand(job.config, dir, 'verify-checksums')}`).catch((error: unknown) => {
    throw hasErrorCode(error, 'PROCESS_FAILED') ? mismatchError(error.message) : error
  })
}

/** Copies the WAL segments to the node and replays them offline on the staging directory. */
async function replayWalOnNode(
  job: RaftRestoreJob,
  node: RaftNode,
  dataDir: string,
  to: RecoveryTargetSpec,
): Promise<void> {
  const walDir = `${dataDir}-wal`
  const copySegments = async () => {
    const tar = { program: 'tar', args: ['--create', '--file=-', `--directory=${localWalDir(job.dir)}`, '.'] }
    const chain = startChain([tar, buildNodeCommand(node, untarScript(walDir))], { signal: job.signal })
    chain.stdout.resume()
    await chain.done
  }
  await rm(localWalDir(job.dir), { recursive: true, force: true })
  await replayWal(job, to, {
    dataDir,
    walDir,
    prepare: copySegments,
    run: (command) => runLongOnNode(node, sh`${command}`),
  })
  await runOnNode(node, sh`rm -rf -- ${walDir}`)
}

/**
 * Returns a shell script that changes the owner of the restored files in `dir`. The new owner is the node's `owner`
 * setting, or by default the owner of the live data directory. The default applies only if the script runs as root.
 */
function setOwnerScript({ config: { owner }, dataDir }: RaftNode, dir: string): string {
  if (owner !== undefined) return sh`chown -R ${owner} -- ${dir}`
  return sh`if [ "$(id -u)" = 0 ] && [ -e ${dataDir} ]; then chown -R --reference=${dataDir} -- ${dir}; fi`
}
