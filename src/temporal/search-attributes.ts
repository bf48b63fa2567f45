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

/** gRPC status codes. A cluster denies the operator service to a writer, or does not offer it. */
const INVALID_ARGUMENT = 3
const PERMISSION_DENIED = 7
const UNIMPLEMENTED = 12
const REFUSALS = [PERMISSION_DENIED, UNIMPLEMENTED]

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
    const commands = missing.map(({ name, type }) => `${createCommand} --name ${name} --type ${toCliTypeName(type)}`)
    const next = ['ask an administrator of the cluster to create them, and then try again:', ...commands].join('\n')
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

/** Returns the names of the search attributes that the namespace lacks. Throws NOT_READY if one has another type. */
export const listMissingSearchAttributes = async (client: Client): Promise<string[]> =>
  (await findMissingAttributes(client)).map(({ name }) => name)

async function findMissingAttributes(client: Client): Promise<Attribute[]> {
  const { namespace } = client.options
  const listing = await client.connection.operatorService
    .listSearchAttributes({ namespace })
    .catch((error: unknown) => {
      if (!REFUSALS.includes(getStatus(error))) throw error
    })
  if (!listing) return findUnknownAttributes(client)

  const registered = listing.customAttributes
  for (const { name, type } of REQUIRED_ATTRIBUTES) {
    if (registered[name] === undefined || registered[name] === PROTOCOL_TYPES[type]) continue
    throw errors.notReady(
      `the search attribute ${name} in the Temporal namespace "${namespace}" does not have the type ${toCliTypeName(type)}`,
      { object: name, next: `temporal operator search-attribute remove --namespace ${namespace} --name ${name}` },
    )
  }
  return REQUIRED_ATTRIBUTES.filter(({ name }) => registered[name] === undefined)
}

/** Finds the missing attributes without the operator service: Temporal rejects a filter with an unknown attribute. */
async function findUnknownAttributes({ workflowService, options: { namespace } }: Client): Promise<Attribute[]> {
  const canFilter = async (attributes: readonly Attribute[]) => {
    const query = attributes.map(({ name }) => `${name} = 'none'`).join(' AND ')
    return workflowService.listWorkflowExecutions({ namespace, query, pageSize: 1 }).then(
      () => true,
      (error: unknown) => (getStatus(error) === INVALID_ARGUMENT ? false : Promise.reject(error)),
    )
  }
  if (await canFilter(REQUIRED_ATTRIBUTES)) return []
  const isKnown = await Promise.all(REQUIRED_ATTRIBUTES.map((attribute) => canFilter([attribute])))
  return REQUIRED_ATTRIBUTES.filter((_, index) => !isKnown[index])
}

const getStatus = (error: unknown): number => Number((error as { code?: unknown }).code)

/** Converts a type to the spelling of the Temporal CLI, such as `KEYWORD_LIST` to `KeywordList`. */
function toCliTypeName(type: SearchAttributeType): string {
  return type.toLowerCase().replace(/(?:^|_)(\w)/g, (_, letter: string) => letter.toUpperCase())
}
