/** Read-only checks that a Raft cluster backup can succeed. */
import type { PreflightResult } from '../../driver-kit/job.ts'
import { requiredCheck, warningCheck } from '../../driver-kit/checks.ts'
import { SNAPSHOTS_DIR } from './artifacts.ts'
import {
  existsOnNode,
  getShellError,
  listNodes,
  type RaftJob,
  readClusterInfo,
  requireShell,
  runOnNode,
  sh,
  waitForLeader,
} from './client.ts'

export async function preflight(job: RaftJob): Promise<PreflightResult> {
  job.onProgress({ phase: 'preflight' })
  const nodes = listNodes(job)
  const { node: leader, metrics } = await waitForLeader(job)
  await requireShell(leader, ': it must run a shell script on the leader')
  const { version = 'unknown', members } = (await readClusterInfo(leader)).info
  // A restore would not stop or clear an unlisted node, which would bring its old data back.
  const unlisted = members.map(({ addr }) => addr).filter((addr) => !nodes.some((node) => node.addr === addr))
  const raftDir = `${leader.dataDir}/raft`
  const hasRaftDir = await existsOnNode(leader, raftDir)
  const checks = [
    requiredCheck(
      'members',
      unlisted.length === 0,
      unlisted.length === 0
        ? `all ${members.length} members are in the configuration`
        : `${unlisted.join(', ')}: in the cluster, but not listed under "nodes"`,
      'list every cluster member under "nodes", with the address that the cluster uses for it',
    ),
    requiredCheck(
      'data folder',
      hasRaftDir,
      hasRaftDir ? raftDir : `${raftDir} does not exist on ${leader.name}`,
      `correct nodes.${leader.name}.dataDir`,
    ),
  ]
  for (const node of nodes.filter(({ name }) => name !== leader.name)) {
    const problem = await getShellError(node)
    if (problem !== undefined)
      checks.push(warningCheck(`files of ${node.name}`, false, problem, `correct nodes.${node.name}.shell`))
  }
  const isPaused = metrics.writesPaused === 1
  checks.push(
    warningCheck(
      'writes',
      !isPaused,
      `writes are ${isPaused ? 'paused' : 'accepted'}`,
      'resume writes, unless the pause is intended',
    ),
  )
  const sizes = await runOnNode(
    leader,
    sh`cd ${leader.dataDir}; du -sb ${SNAPSHOTS_DIR} store 2>/dev/null | cut -f1 || true`,
  )
  const bytes = sizes.split('\n').reduce((sum, size) => sum + Number(size), 0)
  return { versions: { engine: version }, estimateBytes: Math.max(1, bytes), checks }
}
