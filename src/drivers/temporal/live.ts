/** Restores the settings, search attributes and schedules of a live namespace in place, after checking for conflicts. */
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { requireConfirmed } from '../common/confirm.ts'
import type { DriverDependencies, InPlaceCommitContext, InPlaceRestore, DriverRestoreOptions, InPlaceCommitResult } from '../driver.ts'
import type { TemporalSourceConfig } from './config.ts'
import { type NamespaceEndpoint, type NamespaceSession, withNamespaceSession } from '../../temporal/namespace-session.ts'
import { applySettings } from './fill.ts'
import { findNamespace } from './namespace.ts'
import { rejectOwnNamespace } from './own.ts'
import { restoreToScratch } from './restore.ts'
import { destroyScratch } from './scratch.ts'
import { readNamespaceSettings, resolveSelection } from './recreate.ts'
import { requireNoConflicts } from './there.ts'
import { verifyNamespace } from './verify.ts'

type OrchestratorWiring = Pick<DriverDependencies, 'orchestrator'>

export function createInPlaceRestore(config: TemporalSourceConfig, place: NamespaceEndpoint, wiring: OrchestratorWiring): InPlaceRestore {
  const defaultScratchDir = (manifest: Manifest) =>
    join(config.scratchDir ?? tmpdir(), `holdfast-restore-${manifest.source}-${manifest.id}`)
  return {
    fingerprint: () => withNamespaceSession(place, undefined, readNamespaceFingerprint),
    check: (manifest, confirm, choice = {}, inspection) =>
      withNamespaceSession(place, inspection?.context.signal, async (session) => {
        const wanted = resolveSelection(manifest, choice)
        await rejectOwnNamespace(session, wiring)
        await requireConfirmedNamespace(session, manifest, confirm)
        if (inspection)
          await requireNoConflicts(session, manifest, await readNamespaceSettings(manifest, inspection.source, wanted), choice)
      }),
    async restoreAside(context, manifest, source, { dir, choice } = { dir: defaultScratchDir(manifest), choice: {} }) {
      try {
        const { mode: _, ...parts } = choice
        const { target, bytes } = await restoreToScratch(config, context, manifest, source, { dir, choice: parts })
        const failedChecks = (await verifyNamespace(config, context, manifest, target, { depth: 'full', assertions: [] })).filter(
          ({ ok }) => !ok,
        )
        if (failedChecks.length === 0) return { database: place.namespace, bytes }
        const found = failedChecks.slice(0, 5).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
        throw new HoldfastError('VERIFY_FAILED', `the restored namespace differs from the manifest: ${found.join('; ')}`, {
          object: `${manifest.source}/${manifest.id}`,
        })
      } finally {
        // The commit reads from the repository again, so the verified scratch instance is no longer needed.
        await destroyScratch(dir)
      }
    },
    async swap(manifest, confirm, _oid, filling): Promise<InPlaceCommitResult> {
      if (!filling) throw new HoldfastError('UNEXPECTED', 'a restore of a namespace needs the repository', { object: manifest.id })
      return withNamespaceSession(place, filling.context.signal, (session) =>
        commitRestore({ config, session, wiring, manifest, confirm, filling }),
      )
    },
    removeAside: (manifest, { dir } = { dir: defaultScratchDir(manifest), choice: {} }) => destroyScratch(dir),
  }
}

/** Returns `<cluster id>/<namespace id>`, which does not depend on the address. The namespace ID is `-` if the namespace is missing. */
export async function readNamespaceFingerprint(session: NamespaceSession): Promise<string> {
  const { clusterId } = await session.ask(({ workflowService }) => workflowService.getClusterInfo({}))
  return `${clusterId}/${(await findNamespace(session))?.namespaceInfo.id ?? '-'}`
}

async function requireConfirmedNamespace(session: NamespaceSession, manifest: Manifest, confirm: string): Promise<void> {
  const target = `the namespace ${session.namespace} at ${session.address} has`
  const meaning = 'this is the namespace to restore into'
  requireConfirmed(manifest, confirm, { fingerprint: await readNamespaceFingerprint(session), target, meaning })
}

interface CommitJob {
  config: TemporalSourceConfig
  session: NamespaceSession
  wiring: OrchestratorWiring
  manifest: Manifest
  confirm: string
  filling: InPlaceCommitContext
}

/**
 * Applies the recovery point to the live namespace. Idempotent: schedules from an earlier attempt are recognized by their note or request
 * ID.
 */
async function commitRestore({ session, wiring, manifest, confirm, filling }: CommitJob): Promise<InPlaceCommitResult> {
  const { choice, source } = filling
  const wanted = resolveSelection(manifest, choice)
  await rejectOwnNamespace(session, wiring)
  // The user confirmed a missing namespace, which an earlier attempt may have created since. It must then have no conflicting schedules.
  const isConfirmedAsMissing = confirm.endsWith('/-') && (await readNamespaceFingerprint(session)).startsWith(confirm.slice(0, -1))
  if (!isConfirmedAsMissing) await requireConfirmedNamespace(session, manifest, confirm)
  const settings = await readNamespaceSettings(manifest, source, wanted)
  const chosen: DriverRestoreOptions = isConfirmedAsMissing ? { ...choice, mode: 'empty' } : choice
  await requireNoConflicts(session, manifest, settings, chosen)
  return applySettings({ session, manifest, settings, wanted, filling: { ...filling, choice: chosen } })
}
