/**
 * Handles a Patroni cluster while its leader is restored in place. Patroni stays paused until every replica has the
 * restored data, because a replica with the old data looks healthy, and would undo the restore at the next failover.
 */
import { dataWorker, siteWorker } from '../lib/activity-options.ts'
import { tolerate, workflowFailure } from '../lib/failure.ts'
import type { RestoreJob } from './request.ts'

/**
 * Checks that the worker of every node answers, and registers the rollback of the pause. Call this function before
 * registering the rollback of the data, so that Patroni resumes only after the leader has its old data again.
 *
 * @param hosts - The hosts of all nodes. `job.host` is the host of the restored node.
 * @returns The operations on the cluster, in the order in which a restore calls them.
 */
export async function preparePatroniForRestore(
  { run, request: { source }, host: leader = '' }: RestoreJob,
  hosts: string[],
) {
  const on = (host: string) => dataWorker(host, 'restore')
  const inspectNodes = async () => {
    const { lost, ...before } = await on(leader).inspectPatroniNode({ source }, leader)
    const replicas = hosts.filter((host) => host !== leader && !lost.includes(host))
    await Promise.all(replicas.map((host) => on(host).inspectPatroniNode({ source, lost }, host)))
    return { before, lost, replicas }
  }
  let { before, lost, replicas } = await run.step(['check', 'Patroni'], inspectNodes)
  const byHand = `Patroni stays paused, so it does not fail over. Run patronictl reinit --force for ${hosts.filter((host) => host !== leader).join(' and ') || 'each replica'}, wait until patronictl list shows each streaming on the timeline of ${leader}, and only then run patronictl resume`

  let isPaused = false
  run.onRollback('resumePatroni', async () => {
    if (
      !isPaused ||
      (await siteWorker(leader, { startToCloseTimeout: '15m' }).undoPatroniPause({ source, before }, leader))
    )
      return
    throw workflowFailure('STANDBY_UNHEALTHY', `${leader} has the restored data, and its replicas may not. ${byHand}`, {
      object: leader,
      next: 'see the timeline of each replica: patronictl list',
    })
  })

  let failure: string | undefined
  const recordFailure = tolerate(({ message }) => {
    failure ??= message
  })
  return {
    /** Pauses Patroni and stops the replicas. Call this method right before the restore replaces the leader's data. */
    async pause(): Promise<void> {
      // A node may have returned while the data was staged.
      if (lost.length > 0) ({ lost, replicas } = await inspectNodes())
      isPaused = true
      await run.step('pausePatroni', () => on(leader).pausePatroni({ source, lost }, leader))
      for (const host of replicas) await run.step(['stop', host], () => on(host).stopReplica({ source }, host))
    },

    /** Hands the restored server to Patroni. Clients can connect afterwards. */
    async returnLeader(): Promise<void> {
      await run.step('returnToPatroni', () => on(leader).returnToPatroni({ source }, leader)).catch(recordFailure)
    },

    /**
     * Rebuilds the replicas, and resumes Patroni. A failure becomes a warning, because the leader has the restored
     * data.
     */
    async resume(): Promise<void> {
      run.phase('standby')
      const describe = ({ timeline }: { timeline: number }) => `streams on timeline ${timeline}`
      const rebuild = (host: string) =>
        run.step(['rebuild', host], () => on(host).reinitializeReplica({ source, leader }, host), { describe })
      if (failure === undefined) await Promise.all(replicas.map((host) => rebuild(host).catch(recordFailure)))
      const resume = () =>
        run.step('resumePatroni', () => on(leader).resumePatroni({ source, lost }, leader)).catch(recordFailure)
      const resumed = failure === undefined ? await resume() : undefined
      isPaused = false
      for (const host of lost)
        run.warn(
          'step-failed',
          `${host} was down, and still has the old data. Empty its data directory before it returns, or run patronictl reinit --force for it at once. check_timeline is now set, so that Patroni does not elect it`,
        )
      if (!resumed) run.warn('step-failed', `${failure}. ${leader} has the restored data. ${byHand}`)
      else if (resumed.lacksSynchronous)
        run.warn('settings', 'Patroni is resumed, but no replica is synchronous yet: see patronictl list')
    },
  }
}
