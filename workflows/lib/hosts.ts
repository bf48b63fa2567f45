/** The steps that run on one host of a pair, on that host's own queue. */
import { proxyActivities } from '@temporalio/workflow'
import type { HostActivities } from '../../activities/host.ts'
import { hostOptions } from './options.ts'

/** Returns a proxy for the failover activities that run on one host's task queue. */
export const activitiesOnHost = (host: string, timeout?: Parameters<typeof hostOptions>[1]) =>
  proxyActivities<HostActivities>(hostOptions(host, timeout))
