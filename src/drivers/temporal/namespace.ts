/** Reads, creates and updates the settings and search attributes of a namespace. */
import { canonicalBytes } from '../../repository/catalog/signing.ts'
import { errors } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import { getGrpcStatusCode, GRPC, IndexedValueType, type NamespaceSession, toProtoDuration } from '../../temporal/namespace-session.ts'

/** The server's description of a namespace in protobufjs JSON: 64-bit integers are strings, and bytes are base64. */
export interface NamespaceRecord {
  namespaceInfo: { name: string; id: string; description?: string; ownerEmail?: string; data?: Record<string, string> }
  config: {
    workflowExecutionRetentionTtl?: { seconds?: string }
    historyArchivalState?: string
    historyArchivalUri?: string
    visibilityArchivalState?: string
    visibilityArchivalUri?: string
  }
}

/** Maps search attribute names to types such as `INDEXED_VALUE_TYPE_KEYWORD`. */
export type AttributeTypes = Record<string, string>

/** Returns undefined if the namespace does not exist. */
export async function findNamespace(session: NamespaceSession): Promise<NamespaceRecord | undefined> {
  try {
    const answer = await session.ask(({ workflowService }) => workflowService.describeNamespace({ namespace: session.namespace }))
    return messageToJson<NamespaceRecord>(answer)
  } catch (error) {
    if (getGrpcStatusCode(error) === GRPC.notFound) return undefined
    throw error
  }
}

export async function readNamespace(session: NamespaceSession): Promise<NamespaceRecord> {
  const found = await findNamespace(session)
  if (found) return found
  throw errors.sourceUnfit(`Temporal at ${session.address} has no namespace ${session.namespace}`, {
    object: session.namespace,
    next: 'correct namespace of the source',
  })
}

/** Converts a protobuf message to a plain JSON object. */
export const messageToJson = <T>(message: { toJSON(): Record<string, unknown> }): T => message.toJSON() as T

/** Returns the restorable settings of a namespace in the form that a verification compares. */
export function summarizeNamespace({ namespaceInfo: { description = '', ownerEmail = '', data = {} }, config }: NamespaceRecord) {
  const retention = `${config.workflowExecutionRetentionTtl?.seconds ?? 0} s`
  return { description, 'owner email': ownerEmail, data: canonicalBytes(data).toString('utf8'), retention }
}

/** Describes the archival destinations of a namespace. Returns undefined if archival is disabled. */
export function describeArchival({ config }: NamespaceRecord): string | undefined {
  const on = (state: string | undefined) => state === 'ARCHIVAL_STATE_ENABLED'
  const uris = [
    on(config.historyArchivalState) && `histories to ${config.historyArchivalUri}`,
    on(config.visibilityArchivalState) && `visibility to ${config.visibilityArchivalUri}`,
  ].filter((text) => text !== false)
  return uris.length > 0 ? uris.join(', ') : undefined
}

export async function readSearchAttributes(session: NamespaceSession): Promise<AttributeTypes> {
  const { customAttributes } = await session.ask(({ operatorService }) =>
    operatorService.listSearchAttributes({ namespace: session.namespace }),
  )
  return Object.fromEntries(Object.entries(customAttributes).map(([name, type]) => [name, IndexedValueType[type] ?? String(type)]))
}

const getRestorableSettings = ({ namespaceInfo: { description = '', ownerEmail = '', data = {} }, config }: NamespaceRecord) => ({
  description,
  ownerEmail,
  data,
  retention: toProtoDuration(config.workflowExecutionRetentionTtl?.seconds),
})

/**
 * Creates the namespace and waits until it is usable. Archival stays off, so that the copy does not write to the original's archive. Throws
 * if the namespace exists.
 */
export async function registerNamespace(session: NamespaceSession, record: NamespaceRecord, signal?: AbortSignal): Promise<void> {
  const { retention, ...info } = getRestorableSettings(record)
  await session.ask(({ workflowService }) =>
    workflowService.registerNamespace({ namespace: session.namespace, ...info, workflowExecutionRetentionPeriod: retention }),
  )
  // The server's services learn about a new namespace at different times.
  const isUsable = async () => {
    if (!(await findNamespace(session))) return false
    return readSearchAttributes(session).then(
      () => true,
      (error: unknown) => {
        if (getGrpcStatusCode(error) === undefined) throw error
        return false
      },
    )
  }
  await until(isUsable, { timeoutMs: 60_000, what: `the namespace ${session.namespace}`, signal })
}

/** Sets the description, owner, data and retention of an existing namespace to the backed-up values. */
export async function updateNamespace(session: NamespaceSession, record: NamespaceRecord): Promise<void> {
  const { retention, ...updateInfo } = getRestorableSettings(record)
  await session.ask(({ workflowService }) =>
    workflowService.updateNamespace({
      namespace: session.namespace,
      updateInfo,
      config: { workflowExecutionRetentionTtl: retention },
    }),
  )
}

/** Returns the names of the search attributes that already exist with a different type. A restore never changes a type. */
export const findConflictingAttributes = (wanted: AttributeTypes, existing: AttributeTypes): string[] =>
  Object.entries(wanted).flatMap(([name, type]) => (existing[name] === undefined || existing[name] === type ? [] : [name]))

/** Adds missing search attributes and waits until they are listed. Throws SOURCE_UNFIT if one exists with a different type. */
export async function addMissingSearchAttributes(session: NamespaceSession, wanted: AttributeTypes, signal?: AbortSignal): Promise<void> {
  const missing = async () => {
    const existing = await readSearchAttributes(session)
    const [clash] = findConflictingAttributes(wanted, existing)
    if (clash !== undefined)
      throw errors.sourceUnfit(
        `Cannot restore into ${session.namespace}: its search attribute ${clash} has the type ${existing[clash]}, not ${wanted[clash]}`,
        {
          object: clash,
          next: `restore into another namespace, or remove the attribute: temporal operator search-attribute remove --name ${clash}`,
        },
      )
    return Object.entries(wanted).filter(([name]) => existing[name] === undefined)
  }
  const types = IndexedValueType as unknown as Record<string, number>
  const searchAttributes = Object.fromEntries((await missing()).map(([name, type]) => [name, types[type] ?? 0]))
  if (Object.keys(searchAttributes).length === 0) return
  await session.ask(({ operatorService }) => operatorService.addSearchAttributes({ namespace: session.namespace, searchAttributes }))
  await until(async () => (await missing()).length === 0, { timeoutMs: 60_000, what: 'the search attributes', signal })
}
