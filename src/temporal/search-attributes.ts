/** Registers Holdfast's search attributes in a Temporal namespace. */
import type { Client } from '@temporalio/client'
import type { SearchAttributeType } from '@temporalio/common'
import { SEARCH_ATTRIBUTES } from '../contract/search-attributes.ts'
import { errors, messageOf } from '../core/errors.ts'
import { until } from '../process/wait.ts'

type Attribute = { name: string; type: SearchAttributeType }
type RegisteredAttributes = Readonly<Record<string, number>>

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
  const missing = findMissingAttributes(await listRegisteredAttributes(client), namespace)
  const names = missing.map(({ name }) => name)
  if (missing.length === 0 || dryRun) return names
  const searchAttributes = Object.fromEntries(missing.map(({ name, type }) => [name, PROTOCOL_TYPES[type]]))
  try {
    await client.connection.operatorService.addSearchAttributes({ namespace, searchAttributes })
  } catch (cause) {
    throw errors.notReady(
      `Cannot add the search attributes ${names.join(', ')} to the Temporal namespace "${namespace}": ${messageOf(cause)}`,
      {
        object: namespace,
        next: missing
          .map(
            ({ name, type }) =>
              `temporal operator search-attribute create --namespace ${namespace} --name ${name} --type ${toCliTypeName(type)}`,
          )
          .join('\n'),
        cause,
      },
    )
  }
  // The server may report success before the attributes are listed, so poll until they appear.
  await until(async () => findMissingAttributes(await listRegisteredAttributes(client), namespace).length === 0, {
    timeoutMs: 30_000,
    everyMs: 100,
    what: `the search attributes of the namespace "${namespace}"`,
  })
  return names
}

async function listRegisteredAttributes(client: Client): Promise<RegisteredAttributes> {
  const { customAttributes } = await client.connection.operatorService.listSearchAttributes({ namespace: client.options.namespace })
  return customAttributes
}

function findMissingAttributes(registered: RegisteredAttributes, namespace: string): Attribute[] {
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
