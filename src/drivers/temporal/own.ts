/** The Temporal that runs Holdfast itself: no run on it restores over it. */
import { HoldfastError } from '../../core/errors.ts'
import { connectionSettings } from '../../temporal/connection.ts'
import type { DriverDependencies } from '../driver.ts'
import { type NamespaceEndpoint, type NamespaceSession, withNamespaceSession } from '../../temporal/namespace-session.ts'
import { findNamespace } from './namespace.ts'

/**
 * Throws SOURCE_UNFIT if the target is the namespace that runs Holdfast, because the restore would modify its own namespace midway.
 * Compares namespace IDs, which are the same at every address and in every replicated cluster.
 */
export async function rejectOwnNamespace(
  session: NamespaceSession,
  { orchestrator }: Pick<DriverDependencies, 'orchestrator'>,
): Promise<void> {
  const { address, namespace } = orchestrator
  const place: NamespaceEndpoint = { address, namespace, options: async () => connectionSettings(address) }
  const [own, live] = [await withNamespaceSession(place, undefined, findNamespace), await findNamespace(session)]
  if (!live || own?.namespaceInfo.id !== live.namespaceInfo.id) return
  throw new HoldfastError('SOURCE_UNFIT', `Cannot restore ${session.namespace} at ${session.address} in place: it runs this restore`, {
    object: session.namespace,
    next: 'restore to a new namespace, and copy what you need by hand; or run Holdfast in another namespace. For the database of Temporal itself see src/drivers/temporal/README.md',
  })
}
