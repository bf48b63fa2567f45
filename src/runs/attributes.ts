/** The search attributes that every run sets: where the namespace does not know them, a run stands still without a word. */
import type { Client } from '@temporalio/client'
import { SEARCH_ATTRIBUTES } from '../contract/search-attributes.ts'
import { HoldfastError } from '../core/errors.ts'

/** Returns the names of Holdfast's search attributes that the namespace lacks. */
export async function listMissingSearchAttributes(client: Client): Promise<string[]> {
  const { customAttributes } = await client.connection.operatorService.listSearchAttributes({ namespace: client.options.namespace })
  return Object.values(SEARCH_ATTRIBUTES).flatMap(({ name }) => (name in customAttributes ? [] : [name]))
}

/**
 * Checks the search attributes before a start, because a run that sets an unregistered attribute stalls without an error. Passes if the
 * server does not list them.
 *
 * @throws NOT_READY if attributes are missing.
 */
export async function requireSearchAttributes(client: Client): Promise<void> {
  const missing = await listMissingSearchAttributes(client).catch(() => [])
  if (missing.length === 0) return
  const { namespace } = client.options
  throw new HoldfastError('NOT_READY', `the Temporal namespace "${namespace}" lacks the search attributes ${missing.join(', ')}`, {
    object: namespace,
    next: 'holdfast apply',
  })
}
