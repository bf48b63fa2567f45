/** Reads, creates and updates the settings and search attributes of a namespace. */
import { canonicalBytes } from '../../repository/catalog/signing.ts'
import { errors } from '../../core/errors.ts'
import { until } from '../../util/concurrency/wait.ts'
import {
  createNamespaceEndpoint,
  getGrpcStatusCode,
  IndexedValueType,
  ifNotFound,
  type NamespaceSession,
  toProtoDuration,
  withNamespaceSession,
} from './source-namespace.ts'
import type { Job } from '../../driver-kit/job.ts'
import type { TemporalSourceConfig } from './config.ts'

export type TemporalJob = Job<TemporalSourceConfig>

/** Connects to the source's Temporal namespace and passes the session to the callback `use`. */
export const withLiveNamespace = <T>(job: TemporalJob, use: (session: NamespaceSession) => Promise<T>): Promise<T> =>
  withNamespaceSession(createNamespaceEndpoint(job.config, job), job.signal, use)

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

/** Returns the server's description of the namespace, or undefined if the namespace does not exist. */
export async function findNamespace({ call, namespace }: NamespaceSession): Promise<NamespaceRecord | undefined> {
  const response = await call(({ workflowService }) => workflowService.describeNamespace({ namespace })).catch(
    ifNotFound,
  )
  return response?.toJSON() as NamespaceRecord | undefined
}

export async function readNamespace(session: NamespaceSession): Promise<NamespaceRecord> {
  const found = await findNamespace(session)
  if (found) return found
  throw errors.sourceUnfit(`Temporal at ${session.address} has no namespace ${session.namespace}`, {
    object: session.namespace,
    next: 'correct the "namespace" setting of the source',
  })
}

/** Returns the restorable settings of a namespace in the form that a verification compares. */
export function summarizeNamespace({
  namespaceInfo: { description = '', ownerEmail = '', data = {} },
  config,
}: NamespaceRecord) {
  const retention = `${config.workflowExecutionRetentionTtl?.seconds ?? 0} s`
  return { description, 'owner email': ownerEmail, data: canonicalBytes(data).toString('utf8'), retention }
}

/** Describes the archival destinations of a namespace. Returns an empty string if archival is disabled. */
export function describeArchival({ config }: NamespaceRecord): string {
  const destinations: string[] = []
  if (config.historyArchivalState === 'ARCHIVAL_STATE_ENABLED')
    destinations.push(`histories to ${config.historyArchivalUri}`)
  if (config.visibilityArchivalState === 'ARCHIVAL_STATE_ENABLED')
    destinations.push(`visibility to ${config.visibilityArchivalUri}`)
  return destinations.join(', ')
}

export async function readSearchAttributes({ call, namespace }: NamespaceSession): Promise<AttributeTypes> {
  const { customAttributes } = await call(({ operatorService }) => operatorService.listSearchAttributes({ namespace }))
  return Object.fromEntries(
    Object.entries(customAttributes).map(([name, type]) => [name, IndexedValueType[type] ?? String(type)]),
  )
}

const getRestorableSettings = ({
  namespaceInfo: { description = '', ownerEmail = '', data = {} },
  config,
}: NamespaceRecord) => ({
  description,
  ownerEmail,
  data,
  retention: toProtoDuration(config.workflowExecutionRetentionTtl?.seconds),
})

/**
 * Creates the namespace and waits until it is usable. Archival is left off, so that the copy does not write to the
 * original's archive. Throws if the namespace exists.
 */
export async function registerNamespace(
  session: NamespaceSession,
  record: NamespaceRecord,
  signal?: AbortSignal,
): Promise<void> {
  const { retention, ...info } = getRestorableSettings(record)
  await session.call(({ workflowService }) =>
    workflowService.registerNamespace({
      namespace: session.namespace,
      ...info,
      workflowExecutionRetentionPeriod: retention,
    }),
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
  await until(isUsable, { timeoutMs: 60_000, label: `the namespace ${session.namespace}`, signal })
}

/** Sets the description, owner, data and retention of an existing namespace to the backed-up values. */
export async function updateNamespace({ call, namespace }: NamespaceSession, record: NamespaceRecord): Promise<void> {
  const { retention, ...updateInfo } = getRestorableSettings(record)
  const config = { workflowExecutionRetentionTtl: retention }
  await call(({ workflowService }) => workflowService.updateNamespace({ namespace, updateInfo, config }))
}

/**
 * Returns the names and types of the search attributes that the namespace lacks.
 * @throws SOURCE_UNFIT if one exists with a different type, because a restore never changes a type.
 */
export async function findMissingSearchAttributes(
  session: NamespaceSession,
  attributes: AttributeTypes,
): Promise<[string, string][]> {
  const existing = await readSearchAttributes(session)
  const differing = Object.entries(attributes).filter(([name, type]) => existing[name] !== type)
  const [name, type] = differing.find(([candidate]) => existing[candidate] !== undefined) ?? []
  if (name === undefined) return differing
  throw errors.sourceUnfit(
    `Cannot restore into ${session.namespace}: its search attribute ${name} is ${existing[name]}, not ${type}`,
    {
      object: name,
      next: `restore into another namespace, or remove the attribute if it is unused: temporal operator search-attribute remove --name ${name}`,
    },
  )
}

/** Adds missing search attributes and waits until they are listed. */
export async function addMissingSearchAttributes(
  session: NamespaceSession,
  attributes: AttributeTypes,
  signal?: AbortSignal,
): Promise<void> {
  const missing = await findMissingSearchAttributes(session, attributes)
  if (missing.length === 0) return
  const types = IndexedValueType as unknown as Record<string, number>
  const searchAttributes = Object.fromEntries(missing.map(([name, type]) => [name, types[type] ?? 0]))
  await session.call(({ operatorService }) =>
    operatorService.addSearchAttributes({ namespace: session.namespace, searchAttributes }),
  )
  const areListed = async () => (await findMissingSearchAttributes(session, attributes)).length === 0
  await until(areListed, { timeoutMs: 60_000, label: 'the search attributes', signal })
}
