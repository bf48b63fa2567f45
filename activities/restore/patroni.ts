/**
 * The activities that surround a restore in place on a Patroni cluster. Each runs on the host of one node, and is
 * idempotent.
 */
import { lstat, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { becomesTrue, until } from '../../src/util/concurrency/wait.ts'
import { isCluster } from '../../src/config/schema.ts'
import { errors } from '../../src/core/errors.ts'
import { parseLsn } from '../../src/core/wal/lsns.ts'
import { findLiveBinDir, getLiveCluster } from '../../src/drivers/postgres-physical/live-cluster.ts'
import { requireLocalServer, requireReplaceableServer } from '../../src/drivers/postgres-physical/replaceable-server.ts'
import { readPosition } from '../../src/failover/site.ts'
import { ifMissing } from '../../src/util/filesystem/missing-files.ts'
import {
  callPatroni,
  changeClusterConfig,
  listLostHosts,
  readClusterConfig,
  readMember,
  requestPatroni,
  setPaused,
} from '../../src/postgres/patroni/api.ts'
import { buildPgCtlCommands } from '../../src/postgres/patroni/pg-ctl.ts'
import { awaitReplica } from '../../src/postgres/patroni/replicas.ts'
import { queryValue, withClient } from '../../src/postgres/connection/client.ts'
import { resolvePostgresUser } from '../../src/postgres/instance/isolated-instance.ts'
import { run } from '../../src/util/process/run.ts'
import { connectToNode, getSourceConfigOnHost } from '../backup/source-host.ts'
import { type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import type { Services } from '../runtime/services.ts'

/** `lost` has the hosts of the nodes that the restore leaves out, because they are down. */
type SourceRef = { source: string; lost?: string[] }

/** Covers a fast shutdown with its checkpoint, and the start. */
const RESTART_TIMEOUT_MS = 600_000
const ELECTION_TIMEOUT_MS = 120_000

/** The activities of a restore in place on a Patroni cluster. */
export type PatroniActivities = ReturnType<typeof createPatroniActivities>

/** Creates the activities of a restore in place on a Patroni cluster. */
export function createPatroniActivities({ config }: Services) {
  const onNode = <Input extends SourceRef, Result>(step: (node: LocalNode, input: Input) => Promise<Result>) =>
    withContext(async (input: Input, context) => step(await openLocalNode(config, input, context), input))
  return {
    /**
     * Checks that the node is on this machine. `directory` identifies its data directory, and changes if a restore
     * replaces it.
     */
    inspectPatroniNode: onNode(async ({ node, nodes, cluster }, _: SourceRef) => {
      await requireLocalServer(cluster)
      return {
        isPaused: Boolean((await readMember(node)).pause),
        directory: await identifyDirectory(cluster.dataDir),
        lost: await listLostHosts(nodes),
      }
    }),

    /** @throws SOURCE_UNFIT if another node has become the leader since the restore began. */
    pausePatroni: onNode(async ({ node, nodes, cluster }, { lost = [] }: SourceRef) => {
      // A lost node returns on the old timeline, where it is ahead of every other replica.
      if (lost.length > 0) await changeClusterConfig(node, { check_timeline: true })
      await setPaused(nodes, true)
      await requireReplaceableServer(cluster, { isPaused: true })
    }),

    stopReplica: onNode(async ({ cluster, context }, _: SourceRef) => {
      await context.requireCurrent()
      const [program = '', ...args] = buildPgCtlCommands({ ...cluster, binDir: await findLiveBinDir(cluster) }).stop
      await run({ program, args, cwd: '/', user: resolvePostgresUser(cluster.osUser) }, { signal: context.signal })
    }),

    returnToPatroni: onNode((local, _: SourceRef) => returnToPatroni(local)),

    /** Lets Patroni copy the restored leader to this node, and waits until it streams on the leader's timeline. */
    reinitializeReplica: onNode(
      async ({ node, cluster, context, connect }, { leader }: SourceRef & { leader: string }) => {
        const target = await withClient(await connect(leader), {}, readPosition)
        const isFollowing = () =>
          withClient(cluster.connection, {}, async (client) => {
            if (!(await queryValue<boolean>(client, 'select exists (select from pg_stat_wal_receiver)'))) return false
            // Without `pg_monitor`, a replica shows a new timeline only after its next restartpoint.
            if ((await readPosition(client)).timeline !== target.timeline) await client.query('checkpoint')
            const { timeline, lsn } = await readPosition(client)
            return timeline === target.timeline && parseLsn(lsn ?? '0/0') >= parseLsn(target.lsn ?? '0/0')
          })
        await awaitReplica(
          { ...node, dataDir: cluster.dataDir },
          { isFollowing, hasDiverged: true, onProgress: (phase) => context.onProgress({ phase }) },
        )
        return { timeline: target.timeline }
      },
    ),

    /**
     * Resumes Patroni. `lacksSynchronous` is true if the cluster is in synchronous mode, and no replica became
     * synchronous in time.
     */
    resumePatroni: onNode(async ({ node, nodes, others }, _: SourceRef) => {
      await setPaused(nodes, false)
      const mode = (await readClusterConfig(node)).synchronous_mode
      if (others.length === 0 || !/^(true|on|yes|1|quorum)$/i.test(String(mode))) return { lacksSynchronous: false }
      const path = mode === 'quorum' ? '/quorum' : '/synchronous'
      const hasSynchronous = async () =>
        (await Promise.all(others.map((other) => callPatroni(other, 'GET', path)))).some(({ ok }) => ok)
      const options = {
        timeoutMs: ELECTION_TIMEOUT_MS,
        everyMs: 500,
        label: 'a synchronous replica',
        signal: node.signal,
      }
      return { lacksSynchronous: !(await becomesTrue(hasSynchronous, options)) }
    }),

    /**
     * Rolls back the pause. `before` is the result of `inspectPatroniNode`. Returns false, and leaves Patroni paused,
     * if the leader has the restored data: a replica with the old data could then undo the restore.
     */
    undoPatroniPause: onNode(
      async (local, { before }: SourceRef & { before: { isPaused: boolean; directory?: string } }) => {
        if ((await identifyDirectory(local.cluster.dataDir)) !== before.directory) return false
        if (before.isPaused) return true
        // A server that the rollback has started would end with the worker's service. It may also be too damaged to
        // start.
        if (await isStartedByHoldfast(local)) await returnToPatroni(local).catch(() => {})
        await setPaused([local.node], false)
        return true
      },
    ),
  }
}

type LocalNode = Awaited<ReturnType<typeof openLocalNode>>

async function openLocalNode(config: Services['config'], { source, lost = [] }: SourceRef, context: AttemptContext) {
  const { host, signal } = context
  const settings = getSourceConfigOnHost(config, source, host)
  const { patroni, nodes: listed = [] } = isCluster(settings) ? settings : {}
  const nodes = patroni
    ? listed.filter((node) => !lost.includes(node.host)).map((node) => ({ ...node, patroni, signal }))
    : []
  const node = nodes.find((candidate) => candidate.host === host)
  if (!node || !isCluster(settings))
    throw errors.configInvalid(
      `The configuration of this worker does not list ${host} among the Patroni nodes of ${source}`,
      {
        object: source,
        next: 'give every worker the same holdfast.yaml',
      },
    )
  const connect = (name: string) => connectToNode(config, source, name)
  const cluster = getLiveCluster({ config: settings, connection: await connect(node.host) })
  return { node, nodes, others: nodes.filter((other) => other !== node), cluster, context, connect }
}

/** A data directory that is a mount point keeps its own inode in a restore. */
const identifyDirectory = (path: string) =>
  lstat(join(path, 'global')).then(({ ino }) => String(ino), ifMissing(undefined))

/** Patroni passes the port on the command line, and `buildPgCtlCommands` does not. */
const isStartedByHoldfast = async ({ cluster }: LocalNode): Promise<boolean> =>
  !(await readFile(join(cluster.dataDir, 'postmaster.opts'), 'utf8').catch(ifMissing('--port='))).includes('--port=')

/**
 * Waits until the node holds the leader key, and lets Patroni restart the server, so that it runs with Patroni's
 * options and service.
 */
async function returnToPatroni(local: LocalNode): Promise<void> {
  const { node, cluster } = local
  const wait = { timeoutMs: ELECTION_TIMEOUT_MS, everyMs: 250, signal: node.signal }
  // Wakes Patroni, which may otherwise sleep for its `loop_wait`.
  await setPaused([node], true)
  await until(async () => (await callPatroni(node, 'GET', '/primary')).ok, {
    ...wait,
    label: `Patroni to make ${node.host} its leader`,
  })
  if (await isStartedByHoldfast(local))
    await requestPatroni(node, 'POST', '/restart', { json: {}, timeoutMs: RESTART_TIMEOUT_MS })
  const acceptsWrites = () =>
    queryValue<boolean>(cluster.connection, 'select not pg_is_in_recovery()').catch(() => false)
  await until(acceptsWrites, { ...wait, label: `${node.host} to accept writes` })
}
