/** Read-only checks that a Raft cluster backup can succeed. */
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { measureNodeBytes } from './backup.ts'
import {
  existsOnNode,
  getShellError,
  listNodes,
  type RaftClusterInfo,
  type RaftContext,
  type RaftNode,
  readClusterInfo,
  waitForLeader,
} from './client.ts'

type PreflightCheck = PreflightResult['checks'][number]

export async function preflight(origin: RaftContext, { signal, onProgress }: DriverContext): Promise<PreflightResult> {
  onProgress({ phase: 'preflight' })
  const { config } = origin
  const { node: leader, metrics } = await waitForLeader(config, signal)
  const why = await getShellError(leader, signal)
  if (why !== undefined)
    throw errors.sourceUnreachable(`Cannot read the files of the leader ${leader.name}: ${why}`, {
      object: leader.name,
      next: `correct nodes.${leader.name}.shell: it runs a line of shell on that node`,
    })
  const { info } = await readClusterInfo(config, leader, signal)
  return {
    versions: { engine: info.version ?? 'unknown' },
    estimateBytes: Math.max(1, await measureNodeBytes(leader, origin, signal)),
    checks: [
      checkMembers(info, listNodes(config)),
      await checkDataDir(origin, leader, signal),
      ...(await checkFollowerShells(origin, leader, signal)),
      checkWritesAccepted(metrics.writesPaused),
    ],
  }
}

/** Checks that every member is configured. A restore would not stop or clear an unlisted node, which would bring its old data back. */
function checkMembers({ members: there }: RaftClusterInfo, nodes: readonly RaftNode[]): PreflightCheck {
  const unknown = there.filter(({ addr }) => !nodes.some((node) => node.addr === addr)).map(({ addr }) => addr)
  return {
    name: 'members',
    ok: unknown.length === 0,
    required: true,
    detail:
      unknown.length === 0
        ? `all ${there.length} members are in the configuration`
        : `${unknown.join(', ')}: in the cluster, but not in nodes`,
    next: 'add every node of the cluster to nodes, with the address that the cluster uses for it',
  }
}

async function checkDataDir({ config }: RaftContext, leader: RaftNode, signal: AbortSignal): Promise<PreflightCheck> {
  const folder = join(leader.dataDir, config.folders.raft)
  const ok = await existsOnNode(leader, folder, signal)
  return {
    name: 'data folder',
    ok,
    required: true,
    detail: ok ? folder : `there is no ${folder} on ${leader.name}`,
    next: `correct nodes.${leader.name}.dataDir, or folders.raft`,
  }
}

async function checkFollowerShells({ config }: RaftContext, leader: RaftNode, signal: AbortSignal): Promise<PreflightCheck[]> {
  const found: PreflightCheck[] = []
  for (const node of listNodes(config)) {
    if (node.name === leader.name) continue
    const why = await getShellError(node, signal)
    if (why !== undefined)
      found.push({
        name: `files of ${node.name}`,
        ok: false,
        required: false,
        detail: why,
        next: `correct nodes.${node.name}.shell`,
      })
  }
  return found
}

function checkWritesAccepted(paused: number): PreflightCheck {
  return {
    name: 'writes',
    ok: paused !== 1,
    required: false,
    detail: paused === 1 ? 'writes are paused' : 'writes are accepted',
    next: 'find out why; if nobody knows, resume them',
  }
}
