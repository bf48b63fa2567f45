/** Finds the host of a restored instance. An instance stays on its host even if the primary moves. */
import { isCancellation } from '@temporalio/workflow'
import type { ParsedInput } from '../../src/contract/inputs.ts'
import { isDataWorker } from '../../src/contract/queues-and-roles.ts'
import { control, dataWorker, siteWorker } from './activity-options.ts'
import { rootFailure, workflowFailure } from './failure.ts'

/**
 * Returns the host or data worker that has a restored instance, or undefined if that data worker has no name.
 *
 * @throws SOURCE_UNREACHABLE if the instance was not found and some hosts did not respond.
 * @throws NOT_FOUND if no host has the instance.
 */
export async function findInstanceHost({
  source,
  instance,
  host: named,
}: ParsedInput<'discardInstance'>): Promise<string | undefined> {
  const { hosts } = named === undefined ? await control.listInstanceHosts({ source }) : { hosts: [named] }
  const candidates = hosts.length > 0 ? hosts : [undefined]
  // The only data worker gets time to restart.
  const isOnlyDataWorker = hosts.length <= 1 && named === undefined
  const probes = candidates.map((host) => probeHost(host, { source, instance }, isOnlyDataWorker))
  // A silent worker must not delay the search once another one has the instance.
  const all = Promise.all(probes)
  const results = await Promise.race([
    all,
    ...probes.map((probe) => probe.then((result) => (result.found ? [result] : all))),
  ])
  const hit = results.find(({ found }) => found)
  if (hit) return hit.host
  const problems = results.flatMap(({ problem }) => problem ?? [])
  if (problems.length > 0)
    throw workflowFailure(
      'SOURCE_UNREACHABLE',
      `Cannot find ${instance}: some hosts did not answer (${problems.join('; ')})`,
      {
        object: instance,
        next: 'start a worker there, then run the command again',
      },
    )
  throw workflowFailure(
    'NOT_FOUND',
    `There is no instance "${instance}" of ${source} on ${hosts.join(', ') || 'the data worker'}`,
    {
      object: instance,
      next: 'it may have expired, or its data worker stopped more than five minutes ago. To see the instances: holdfast instance list',
    },
  )
}

async function probeHost(
  host: string | undefined,
  ref: { source: string; instance: string },
  isOnlyDataWorker: boolean,
): Promise<{ found: boolean; host?: string; problem?: string }> {
  const quick = { scheduleToStartTimeout: '8s', heartbeatTimeout: '8s', retry: { maximumAttempts: 1 } } as const
  const worker =
    host && !isDataWorker(host)
      ? siteWorker(host, { scheduleToStartTimeout: '20s', startToCloseTimeout: '2m' })
      : dataWorker(host, undefined, isOnlyDataWorker ? { scheduleToStartTimeout: '90s' } : quick)
  try {
    return { host, ...(await worker.findInstance(ref, host ?? ref.instance)) }
  } catch (error) {
    const { code, reason } = rootFailure(error)
    if (isCancellation(error) || !['TimeoutFailure', 'WORKER_UNREACHABLE'].includes(code)) throw error
    return { found: false, problem: `${host ?? 'the data worker'}: ${reason}` }
  }
}
