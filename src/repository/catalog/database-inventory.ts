/**
 * Reads and writes the inventory of a server source: the signed record that says which database each of its sources
 * stands for.
 */
import { z } from 'zod'
import { errors } from '../../core/errors.ts'
import { isRegularBackup } from '../../core/points/ids.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { defineRecord, isoTime } from '../../core/records/schemas.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { name } from '../../util/settings/values.ts'
import { compareKeys, putOnce } from '../stores/store.ts'
import { INVENTORIES_ROOT, listKeyNumbers, numberedKey } from './layout.ts'
import { listCatalog } from './list.ts'
import { readManifest } from './manifests.ts'
import { type CatalogContext, type CatalogReadContext, findValidRecord, signRecord } from './signed-records.ts'
import { canonicalBytes } from './signing.ts'

const entrySchema = z.looseObject({
  database: z.string(),
  source: name,
  /** When the server first answered without this database. Absent while the database exists. */
  droppedAt: isoTime.optional(),
  /** With `droppedAt`: when the server last answered with this database, if the same process has seen that. */
  lastSeenAt: isoTime.optional(),
  /** Identifies the user who confirmed that the drop was intended. */
  dropAccepted: z.object({ at: isoTime, actor: z.string(), reason: z.string().optional() }).optional(),
})
/**
 * One database of a server, and the name of its source. An entry is never removed, so that no other database gets the
 * name.
 */
export type InventoryEntry = z.infer<typeof entrySchema>

const inventorySchema = defineRecord('databases', {
  server: name,
  number: z.number().int(),
  createdAt: isoTime,
  databases: z.array(entrySchema),
})
/** One version of the inventory of a server source. `number` grows with each change. */
export type DatabaseInventory = z.infer<typeof inventorySchema>

const inventoryPrefix = (server: string): string => `${INVENTORIES_ROOT}${server}/`

/**
 * Returns the newest inventory of a server source that has a trusted signature and is stored under its own key, if any.
 *
 * @throws UPGRADE_REQUIRED if that inventory needs a newer version. An earlier one could give a database the name of
 *   another.
 */
export async function findInventory(
  context: CatalogReadContext,
  server: string,
): Promise<DatabaseInventory | undefined> {
  const prefix = inventoryPrefix(server)
  for (const number of (await listKeyNumbers(context.store, prefix)).toReversed()) {
    const key = numberedKey(prefix, number)
    const record = await findValidRecord(context, inventorySchema, key)
    if (record?.server === server && record.number === number) return record
  }
  return undefined
}

/** Returns true for the result of {@link rebuildInventory}, which is not stored and may lack databases. */
export const isRebuilt = ({ number }: DatabaseInventory): boolean => number === 0

/**
 * Derives an inventory from the newest manifest of each source, if the repository has no inventory of that server
 * source. It lacks the databases without a backup, and knows of no drop. Its `number` is 0, so that every stored
 * version is newer. Lists all recovery points.
 *
 * @returns Undefined if no backup names the server source, or if an untrusted inventory exists.
 */
export async function rebuildInventory(
  context: CatalogContext,
  server: string,
): Promise<DatabaseInventory | undefined> {
  if ((await listKeyNumbers(context.store, inventoryPrefix(server))).length > 0) return undefined
  const points = (await listCatalog(context)).points.filter(isRegularBackup).sort(newestFirst)
  const newest = [...Map.groupBy(points, ({ source }) => source).values()].flatMap(([point]) => point ?? [])
  const manifests = await mapConcurrently(
    newest,
    async ({ source, id }) => (await readManifest(context, source, id)).manifest,
  )

  // A database that has changed its source keeps the name of its newest backup.
  const names = new Map<string, string>()
  for (const { source, discovered } of manifests.toReversed())
    if (discovered?.server === server) names.set(discovered.database, source)
  if (names.size === 0) return undefined
  const databases = Array.from(names, ([database, source]) => ({ database, source }))
  databases.sort((a, b) => compareKeys(a.source, b.source))
  return {
    format: 'holdfast/v1',
    type: 'databases',
    server,
    number: 0,
    createdAt: new Date(0).toISOString(),
    databases,
  }
}

/**
 * Stores the next version of an inventory, and returns it.
 *
 * @param previous - The version that `databases` was derived from.
 * @throws BUSY if another process has stored a newer version.
 * @throws KEY_MISSING without a signing key.
 */
export async function appendInventory(
  context: CatalogContext,
  server: string,
  databases: InventoryEntry[],
  previous: DatabaseInventory | undefined,
): Promise<DatabaseInventory> {
  const prefix = inventoryPrefix(server)
  const conflict = () =>
    errors.busy(`Another process has changed the list of the databases of ${server}`, {
      object: server,
      next: 'try again',
    })

  // Untrusted records may occupy numbers. They are listed before the check, so that a concurrent writer is never
  // mistaken for one.
  const occupied = new Set(await listKeyNumbers(context.store, prefix))
  let number = (previous?.number ?? 0) + 1
  if (((await findInventory(context, server))?.number ?? 0) >= number) throw conflict()
  while (occupied.has(number)) number++

  const record = {
    format: 'holdfast/v1',
    type: 'databases',
    server,
    number,
    createdAt: new Date().toISOString(),
    databases,
  } as const
  const { bytes, signed } = signRecord(context, inventorySchema, record)
  if (!(await putOnce(context.store, numberedKey(prefix, number), bytes))) throw conflict()
  return signed
}

/** Copies a signed inventory to a repository, unless the repository has its number already. */
export async function copyInventory({ store }: CatalogContext, inventory: DatabaseInventory): Promise<void> {
  const key = numberedKey(inventoryPrefix(inventory.server), inventory.number)
  if (!(await store.head(key))) await putOnce(store, key, canonicalBytes(inventory))
}
