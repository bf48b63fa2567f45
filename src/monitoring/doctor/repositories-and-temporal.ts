/** Checks the services that Holdfast depends on: the repositories and Temporal. */
import type { Config } from '../../config/schema.ts'
import { hasErrorCode } from '../../core/errors.ts'
import { plural, printable } from '../../core/format.ts'
import { findForeignFiles } from '../../repository/foreign-files.ts'
import { openStore } from '../../repository/stores/open.ts'
import { probeStore } from '../../repository/stores/probe.ts'
import { hasObjects, type Store, tolerateDeniedCleanup } from '../../repository/stores/store.ts'
import type { DoctorRecorder } from './report.ts'
import { checkUrlTls, checkTemporalTls } from './tls.ts'
import type { Client } from '@temporalio/client'
import { inspectDisk, inspectDisks } from '../status/disks.ts'
import { describeMissingSandboxes, inspectQueues } from '../../temporal/task-queues.ts'
import { connectClient, connectionSettings } from '../../util/network/temporal-connection.ts'
import { askOwnership, swapServers } from '../../temporal/control-plane.ts'
import { findStall } from '../../temporal/liveness.ts'
import { reconcileSchedules } from '../../temporal/schedules.ts'
import { listMissingSearchAttributes } from '../../temporal/search-attributes.ts'
import {
  describeDifferingWorker,
  listDifferingWorkers,
  listUnappliedSources,
  SAME_CONFIG_ADVICE,
} from '../../temporal/applied-config.ts'
import { locateRepository } from '../../repository/stores/registry.ts'

/**
 * The retry policy for repository checks. The user is waiting, and two attempts are enough to tell an outage from a
 * transient error.
 */
const RETRY_POLICY = { attempts: 2, firstPauseMs: 500 }

/** Checks the free space of the folders on this machine that Holdfast writes to. */
export async function checkDisks(config: Config, recorder: DoctorRecorder, stateDir?: string): Promise<void> {
  const stateDisk = stateDir ? [await inspectDisk('the state folder', stateDir)] : []
  for (const { use, state, detail } of [...stateDisk, ...(await inspectDisks(config))])
    recorder.record(use, 'free space', {
      ok: state === 'ok',
      detail,
      next: 'check that disk and free up space, or move the folder',
    })
}

/** Checks that each repository is reachable, uses TLS, and provides the storage guarantees that Holdfast relies on. */
export async function checkRepositories({ repositories, pruneHost }: Config, recorder: DoctorRecorder): Promise<void> {
  for (const [name, repository] of Object.entries(repositories)) {
    const { endpoint } = locateRepository(repository)
    if (endpoint) recorder.record(name, 'TLS', checkUrlTls(endpoint))
    await recorder.guard(name, 'reachable', async () => {
      // Disable the emulation of conditional writes, so that the probes detect a store that ignores them.
      const mayEmulate = 'conditionalWrites' in repository && repository.conditionalWrites === 'auto'
      const isEmulated = 'conditionalWrites' in repository && repository.conditionalWrites === 'emulated'
      const store = await openStore(
        name,
        mayEmulate ? { ...repository, conditionalWrites: 'native' } : repository,
        RETRY_POLICY,
      )
      try {
        await checkStore(name, pruneHost ? tolerateDeniedCleanup(store) : store, recorder, isEmulated)
      } finally {
        store.close()
      }
    })
  }
}

async function checkStore(name: string, store: Store, recorder: DoctorRecorder, isEmulated: boolean): Promise<void> {
  // Fail early if listing fails. Otherwise every probe would report the same error.
  await hasObjects(store, 'holdfast/v1/')
  recorder.pass(name, 'reachable', store.name)
  await recorder.guard(name, 'repository ID', async () => {
    await store.checkId?.()
    recorder.pass(name, 'repository ID', 'the repository has the configured ID')
    for (const probe of await probeStore(store, { isEmulated }))
      recorder.record(name, probe.name, { ...probe, next: probe.next ?? 'check the repository' })
  })
  await recorder.guard(name, 'foreign files', () => checkForeignFiles(name, store, recorder))
  if (!store.locks) return
  let withoutLock = 'no default retention was found'
  // The key may lack the permission to read this setting.
  const lock = await store.locks.getDefault().catch((error: unknown) => {
    if (hasErrorCode(error, 'STORE_UNSUPPORTED') && error.details?.['isLocked']) withoutLock = error.message
    return undefined
  })
  recorder.record(name, 'object lock', {
    ok: lock?.mode === 'COMPLIANCE',
    detail: lock ? `new objects are locked for ${lock.days} days in ${lock.mode} mode` : withoutLock,
    next: 'to protect the backups from a thief of the storage key, see docs/ransomware.md#prepare',
    isAdvice: true,
  })
}

const MAX_LISTED_FOREIGN_FILES = 10

async function checkForeignFiles(name: string, store: Store, recorder: DoctorRecorder): Promise<void> {
  const { count, keys } = await findForeignFiles(store, MAX_LISTED_FOREIGN_FILES)
  if (count === 0) return recorder.pass(name, 'foreign files', 'none')
  const names = [
    ...keys.map((key) => printable(key)),
    ...(count > keys.length ? [`${count - keys.length} more`] : []),
  ].join(', ')
  const next = 'move or delete these files, and find out which other program writes to the repository'
  recorder.fail(
    name,
    'foreign files',
    `Holdfast ignores ${plural(count, 'file')} that it did not write: ${names}`,
    next,
  )
}

const STANDBY_TIMEOUT_MS = 15_000

/** Checks that Temporal is reachable and has the search attributes, the schedules, and a worker on every task queue. */
export async function checkTemporal(config: Config, recorder: DoctorRecorder): Promise<void> {
  const { address, namespace, standby } = config.temporal
  recorder.record(address, 'TLS', checkTemporalTls(address, Boolean(connectionSettings(address, standby)?.tls)))
  if (standby)
    await recorder.guard(standby.address, 'standby', async () => {
      await askOwnership(swapServers(config.temporal), STANDBY_TIMEOUT_MS)
      recorder.pass(standby.address, 'standby', `the idle Temporal has the namespace ${namespace}`)
    })
  await recorder.guard(address, 'reachable', async () => {
    const client = await connectClient(config.temporal)
    try {
      await client.connection.workflowService.describeNamespace({ namespace })
      recorder.pass(address, 'reachable', `the namespace ${namespace} is available`)
      await recorder.guard(namespace, 'search attributes', () => checkSearchAttributes(client, namespace, recorder))
      await recorder.guard(namespace, 'schedules', () => checkSchedules(client, config, recorder))
      await recorder.guard(namespace, 'configuration', () => checkAppliedConfig(client, config, recorder))
      await recorder.guard(namespace, 'workers', () => checkWorkers(client, config, recorder))
    } finally {
      await client.connection.close()
    }
  })
}

async function checkSearchAttributes(client: Client, namespace: string, recorder: DoctorRecorder): Promise<void> {
  const missing = await listMissingSearchAttributes(client)
  if (missing.length === 0) recorder.pass(namespace, 'search attributes', 'all are registered')
  else
    recorder.fail(
      namespace,
      'search attributes',
      `Temporal lacks ${missing.join(', ')}: runs that set them fail`,
      'holdfast apply',
    )
}

async function checkSchedules(client: Client, config: Config, recorder: DoctorRecorder): Promise<void> {
  const { create, update, delete: obsolete, unchanged } = await reconcileSchedules(client, config, { dryRun: true })
  const differing = [...create, ...update, ...obsolete]
  const { namespace } = config.temporal
  const next = 'holdfast apply --dry-run, then holdfast apply'
  if (differing.length === 0) recorder.pass(namespace, 'schedules', `all ${unchanged.length} match the configuration`)
  else recorder.fail(namespace, 'schedules', `${differing.join(', ')} do not match the configuration`, next)
}

async function checkAppliedConfig(client: Client, config: Config, recorder: DoctorRecorder): Promise<void> {
  const { namespace } = config.temporal
  const [sources, workers] = await Promise.all([listUnappliedSources(client, config), listDifferingWorkers(client)])
  if (sources.length > 0)
    recorder.fail(
      namespace,
      'configuration',
      `On this machine, the settings of ${sources.join(', ')} differ from the applied ones`,
      'if they are the intended ones: holdfast apply',
    )
  for (const differing of workers)
    recorder.fail(differing.worker, 'configuration', describeDifferingWorker(differing), SAME_CONFIG_ADVICE)
  if (sources.length + workers.length === 0)
    recorder.pass(namespace, 'configuration', 'no worker differs from the applied configuration')
}

async function checkWorkers(client: Client, config: Config, recorder: DoctorRecorder): Promise<void> {
  const queues = await inspectQueues(client, config, Date.now())
  for (const { queue, roles, workers } of queues)
    if (workers > 0) recorder.pass(queue, 'worker', `${workers} running`)
    else
      recorder.fail(queue, 'worker', 'no worker polls this task queue', `start one: holdfast worker --roles ${roles}`)
  const since = await findStall(client)
  const next = 'check the log, the disk and the clock of the Temporal server, and restart it and the control workers'
  if (since) recorder.fail(config.temporal.namespace, 'progress', `Temporal has run no workflow since ${since}`, next)
  const exposure = describeMissingSandboxes(queues)
  if (exposure) recorder.record('workers', 'sandbox', exposure)
}
