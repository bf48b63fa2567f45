/**
 * Records the digests of the configuration that `holdfast apply` has applied, and the digests of each worker's
 * configuration, and compares them.
 */
import { isDeepStrictEqual } from 'node:util'
import type { Client } from '@temporalio/client'
import {
  type ConfigDigests,
  digestConfig,
  digestSource,
  getWrittenName,
  listDifferingParts,
} from '../config/digests.ts'
import type { Config } from '../config/schema.ts'
import type { SourcePart } from '../contract/activity-effects.ts'
import { formatList, formatShortList } from '../core/format.ts'
import { readStoredValue, writeStoredValue } from './stored-values.ts'
import { listLiveProcesses } from './task-queues.ts'

/** The name of the stored value that has the applied digests. */
export const APPLIED_CONFIG = 'appliedConfig'
const WORKER_CONFIGS = 'workerConfigs'

/** The advice for a worker whose configuration is not the applied one. */
export const SAME_CONFIG_ADVICE =
  'give every worker the same holdfast.yaml and environment. If the change is intended: holdfast apply'

/** A running worker, and the digests of the configuration that it uses. */
export interface WorkerConfig {
  /** The process, as in the pollers of its task queues: `PID@MACHINE/ID`. */
  process: string
  /** One of the task queues that it polls. */
  queue: string
  digests: ConfigDigests
}

/** A running worker whose configuration is not the applied one. */
export interface DifferingWorker {
  /** `PID@MACHINE`. */
  worker: string
  sources: string[]
  parts: SourcePart[]
}

/**
 * Records a configuration as the required configuration of all workers.
 *
 * @returns The sources whose server is not recorded, because this machine cannot read the secret that names it.
 */
export async function recordAppliedConfig(client: Client, config: Config): Promise<string[]> {
  const digests = await digestConfig(config)
  if (!isDeepStrictEqual(digests, await readStoredValue(client, APPLIED_CONFIG)))
    await writeStoredValue(client, APPLIED_CONFIG, digests)
  return Object.keys(digests).filter((source) => digests[source]?.server === undefined)
}

/**
 * Returns the parts of a source that differ from the applied configuration. None differ if it was never applied.
 *
 * @param source - If undefined, returns the parts that differ in any source of `config`.
 */
export async function listUnappliedParts(client: Client, config: Config, source?: string): Promise<SourcePart[]> {
  const applied = (await readStoredValue<ConfigDigests>(client, APPLIED_CONFIG)) ?? {}
  if (source === undefined) {
    const own = Object.entries(await digestConfig(config))
    return [...new Set(own.flatMap(([name, digests]) => listDifferingParts(applied[name] ?? {}, digests)))]
  }
  const name = getWrittenName(config, source)
  return applied[name] ? listDifferingParts(applied[name], await digestSource(config, name)) : []
}

/** Returns the sources of a configuration that were applied with other settings. */
export async function listUnappliedSources(client: Client, config: Config): Promise<string[]> {
  const applied = (await readStoredValue<ConfigDigests>(client, APPLIED_CONFIG)) ?? {}
  return Object.entries(await digestConfig(config)).flatMap(([source, digests]) =>
    listDifferingParts(applied[source] ?? {}, digests).length > 0 ? source : [],
  )
}

/** Returns the reports of the workers that still poll. */
async function readWorkerConfigs(client: Client): Promise<WorkerConfig[]> {
  const reports = (await readStoredValue<WorkerConfig[]>(client, WORKER_CONFIGS)) ?? []
  const queues = [...new Set(reports.map(({ queue }) => queue))]
  const live = (await Promise.all(queues.map((queue) => listLiveProcesses(client, queue)))).flat()
  return reports.filter(({ process }) => live.includes(process))
}

/**
 * Stores the report of a worker, unless it is stored already. Without `digests`, removes it. All reports share one
 * value, and two workers can overwrite each other's change, so call this function periodically.
 */
export async function publishWorkerConfig(
  client: Client,
  own: Omit<WorkerConfig, 'digests'> & Partial<WorkerConfig>,
): Promise<void> {
  const stored = (await readStoredValue<WorkerConfig[]>(client, WORKER_CONFIGS)) ?? []
  if (isDeepStrictEqual(stored.find(({ process }) => process === own.process)?.digests, own.digests)) return
  const others = (await readWorkerConfigs(client)).filter(({ process }) => process !== own.process)
  await writeStoredValue(client, WORKER_CONFIGS, own.digests ? [...others, own] : others)
}

/**
 * Lists the running workers whose configuration differs from the applied one.
 *
 * @param expected - Compared instead of the applied configuration.
 */
export async function listDifferingWorkers(client: Client, expected?: ConfigDigests): Promise<DifferingWorker[]> {
  const applied = Object.entries(expected ?? (await readStoredValue<ConfigDigests>(client, APPLIED_CONFIG)) ?? {})
  return (await readWorkerConfigs(client)).flatMap(({ process, digests }) => {
    const differing = applied
      .map(([source, wanted]) => ({ source, parts: listDifferingParts(wanted, digests[source]) }))
      .filter(({ parts }) => parts.length > 0)
    if (differing.length === 0) return []
    const parts = [...new Set(differing.flatMap(({ parts }) => parts))]
    return { worker: process.replace(/\/.*/, ''), sources: differing.map(({ source }) => source), parts }
  })
}

/** Describes a differing worker, as one sentence without a full stop. */
export const describeDifferingWorker = ({ worker, sources, parts }: DifferingWorker): string =>
  `The configuration of the worker ${worker} differs from the applied one in the ${formatList(parts)} of ${formatShortList(sources)}`
