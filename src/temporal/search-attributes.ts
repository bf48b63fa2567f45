/** Registers Holdfast's search attributes in a Temporal namespace. */
import type { Client } from '@temporalio/client'
import type { SearchAttributeType } from '@temporalio/common'
import { SEARCH_ATTRIBUTES } from '../contract/search-attributes.ts'
import { errors, messageOf } from '../core/errors.ts'
import { until } from '../util/concurrency/wait.ts'

type Attribute = { name: string; type: SearchAttributeType }

/** The numbers of the attribute types in Temporal's protocol. */
const PROTOCOL_TYPES: Record<SearchAttributeType, number> = {
  TEXT: 1,
  KEYWORD: 2,
  INT: 3,
  DOUBLE: 4,
  BOOL: 5,
  DATETIME: 6,
  KEYWORD_LIST: 7,
}

const REQUIRED_ATTRIBUTES: readonly Attribute[] = Object.values(SEARCH_ATTRIBUTES)

/**
 * Registers the missing search attributes and returns their names. Idempotent. With `dryRun`, only returns the names.
 *
 * @throws NOT_READY if an attribute exists with a different type, or the server rejects the registration.
 */
export async function registerSearchAttributes(client: Client, { dryRun = false } = {}): Promise<string[]> {
  const { namespace } = client.options
  const missing = await findMissingAttributes(client)
  const names = missing.map(({ name }) => name)
  if (missing.length === 0 || dryRun) return names
  const searchAttributes = Object.fromEntries(missing.map(({ name, type }) => [name, PROTOCOL_TYPES[type]]))
  try {
    await client.connection.operatorService.addSearchAttributes({ namespace, searchAttributes })
  } catch (cause) {
    const createCommand = `temporal operator search-attribute create --namespace ${namespace}`
    const next = missing
      .map(({ name, type }) => `${createCommand} --name ${name} --type ${toCliTypeName(type)}`)
      .join('\n')
    const message = `Cannot add the search attributes ${names.join(', ')} to the Temporal namespace "${namespace}": ${messageOf(cause)}`
    throw errors.notReady(message, { object: namespace, next, cause })
  }
  // The server may report success before the attributes are listed, so poll until they appear.
  await until(async () => (await findMissingAttributes(client)).length === 0, {
    timeoutMs: 30_000,
    everyMs: 100,
    label: `the search attributes of the namespace "${namespace}"`,
  })
  return names
}

async function findMissingAttributes({ connection, options: { namespace } }: Client): Promise<Attribute[]> {
  const { customAttributes: registered } = await connection.operatorService.listSearchAttributes({ namespace })
  for (const { name, type } of REQUIRED_ATTRIBUTES) {
    if (registered[name] === undefined || registered[name] === PROTOCOL_TYPES[type]) continue
    throw errors.notReady(
      `the search attribute ${name} in the Temporal namespace "${namespace}" does not have the type ${toCliTypeName(type)}`,
      { object: name, next: `temporal operator search-attribute remove --namespace ${namespace} --name ${name}` },
    )
  }
  return REQUIRED_ATTRIBUTES.filter(({ name }) => registered[name] === undefined)
}

/** Converts a type to the spelling of the Temporal CLI, such as `KEYWORD_LIST` to `KeywordList`. */
function toCliTypeName(type: SearchAttributeType): string {
  return type.toLowerCase().replace(/(?:^|_)(\w)/g, (_, letter: string) => letter.toUpperCase())
}
