/**
 * Checks that a recovery point can be downloaded, records the download in the audit log, and sends it as a ZIP file.
 */
import { randomUUID } from 'node:crypto'
import type { Writable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import type { Config } from '../../config/schema.ts'
import { hasErrnoCode, amendError, errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { Authentication } from '../../core/person-names.ts'
import { listStoredObjects, type Manifest, type StoredObject } from '../../core/records/schemas.ts'
import type { SqlFormat } from '../../core/points/sql-formats.ts'
import { logger } from '../../util/logging/logger.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { appendToAuditLogs, type RepositoryOpener } from '../../repository/catalog/audit-replication.ts'
import type { NewAuditRecord } from '../../repository/catalog/audit-log.ts'
import { parsePointKey } from '../../repository/catalog/layout.ts'
import { includeIfRetired } from '../../config/discovery/retired-sources.ts'
import { readWithReplicaFallback } from '../../config/select-readable-replica.ts'
import {
  type ArtifactSourceOptions,
  checkDecryptable,
  createArtifactSource,
} from '../../repository/stream/artifact-source.ts'
import { requireStoredObject } from '../../repository/stream/download.ts'
import { prepareSqlScript } from './sql-script.ts'
import { streamPointAsZip } from './zip.ts'

interface DownloadRequest {
  source: string
  id: string
  /** Sends a PostgreSQL dump as this SQL script instead of an archive. */
  format?: SqlFormat
  requestedBy: string
  authentication: Authentication
  /** The IP address of the client, for the audit log. */
  address: string
  /** Aborts when the client disconnects. */
  signal: AbortSignal
}

/**
 * Finds a readable replica of a recovery point, and checks everything that can be checked without reading all of its
 * data.
 *
 * @throws NOT_FOUND if the source or the recovery point does not exist.
 * @throws DOWNLOAD_UNSUPPORTED if pgBackRest stores the data, or the recovery point cannot be converted to the format.
 * @throws VERSION_UNFIT if the format needs a pg_restore that is not installed.
 * @throws POINT_ARCHIVED, KEY_MISSING, KEY_WRONG, INTEGRITY or a store error if no replica is readable.
 */
export async function prepareDownload(services: RepositoryOpener, config: Config, request: DownloadRequest) {
  const { source, id, signal } = request
  const withSource = await includeIfRetired(services, config, source)
  const { found, repository } = await readWithReplicaFallback(
    services,
    withSource,
    { source },
    async ({ catalog, repository }) => {
      const { manifest } = await catalog.readManifest(source, id)
      if (manifest.reference)
        throw errors.downloadUnsupported(
          `Cannot download ${source} ${id}: its data is in the repository of pgBackRest`,
          {
            object: id,
            next: `holdfast restore ${source} ${id}`,
          },
        )
      const { identityFile } = config.encryption
      const readOptions = {
        store: await services.store(repository),
        identityFile,
        findHeaders: catalog.headers(),
        signal,
      }
      await mapConcurrently(listStoredObjects(manifest), (object) =>
        requireReadableObject(manifest, object, readOptions),
      )
      await requireKeys(manifest, readOptions)
      return { manifest, readOptions }
    },
  )
  const appendRecord = (record: NewAuditRecord) =>
    appendToAuditLogs(services, config, record, { preferred: repository })
  const script = request.format && (await prepareSqlScript(found.manifest, request.format))
  return { ...found, script, repository, request, appendRecord }
}
type PreparedDownload = Awaited<ReturnType<typeof prepareDownload>>

async function requireReadableObject(
  { source, id }: Manifest,
  object: StoredObject,
  { store }: ArtifactSourceOptions,
): Promise<void> {
  const { retrieve = 'readable', storageClass } = (await store.head(object.key)) ?? {}
  if (retrieve === 'readable') return requireStoredObject(store, object)
  throw errors.pointArchived(
    `Cannot download ${source} ${id}: it must be retrieved from the storage class ${storageClass} first`,
    {
      object: id,
      next:
        retrieve === 'asked' ? 'wait until the retrieval has finished' : `holdfast verify ${source} ${id} --retrieve`,
    },
  )
}

/**
 * Tests the key on one artifact of the recovery point and of each parent, because they may be encrypted for different
 * keys.
 */
async function requireKeys({ source, id, artifacts }: Manifest, options: ArtifactSourceOptions): Promise<void> {
  const samples = new Map(listStoredObjects({ artifacts }).map((object) => [parsePointKey(object.key)?.id, object]))
  try {
    for (const object of samples.values()) await checkDecryptable(object, { ...options, wholeUpTo: 0 })
  } catch (error) {
    if (!(error instanceof HoldfastError && error.code.startsWith('KEY_'))) throw error
    throw amendError(error, {
      message: `Cannot download ${source} ${id}, because this server cannot decrypt it. ${error.message}`,
      next: 'set encryption.identityFile on this server, or use holdfast restore --offline on a machine that has the key',
    })
  }
}

/**
 * Writes an audit record, calls `openOutput` with the file name, and writes the ZIP file to the returned stream. A
 * later failure destroys that stream instead of throwing. A second audit record has the outcome.
 *
 * @throws The error of the repository or the signing key if the first audit record cannot be written. No data is sent
 *   then.
 */
export async function sendDownload(
  download: PreparedDownload,
  openOutput: (fileName: string) => Writable,
): Promise<void> {
  const { appendRecord, manifest, readOptions, repository, script } = download
  const { source, id, format, requestedBy, authentication, address, signal } = download.request
  const identity = {
    workflow: 'download',
    subject: source,
    workflowId: `download/${source}/${new Date().toISOString()}`,
    runId: randomUUID(),
  }
  const audit = (outcome: string, failure?: object) => {
    const report = {
      source,
      id,
      ...(format && { format }),
      repository,
      requestedBy,
      authentication,
      address,
      ...failure,
    }
    return appendRecord({ ...identity, at: new Date().toISOString(), outcome, report })
  }
  const auditEnd = (outcome: string, failure?: object) =>
    audit(outcome, failure).catch((error: unknown) =>
      logger('download').error({ error, source, id, outcome }, 'no audit record of the end'),
    )

  await audit('started').catch((error: unknown) => {
    if (!(error instanceof HoldfastError)) throw error
    throw amendError(error, {
      message: `Cannot download ${source} ${id}, because the audit log is not writable. ${error.message}`,
    })
  })
  const name = `${source}-${id}`
  const output = openOutput(`${name}.zip`)
  try {
    await pipeline(streamPointAsZip(manifest, createArtifactSource(readOptions), name, script), output, {
      end: false,
      signal,
    })
    await auditEnd('success')
    output.end()
  } catch (error) {
    const isCancelled = signal.aborted || hasErrnoCode(error, 'ERR_STREAM_PREMATURE_CLOSE')
    output.destroy()
    if (isCancelled) await auditEnd('cancelled')
    else
      await auditEnd('failed', {
        code: error instanceof HoldfastError ? error.code : 'UNEXPECTED',
        message: messageOf(error),
      })
  }
}
