import type { Catalog } from '../src/catalog/catalog.ts'
import { mapConcurrently } from '../src/catalog/concurrent.ts'
import { openFor, ownEncrypted } from '../src/catalog/rotated.ts'
import { repositoriesOf } from '../src/config/copies.ts'
import { recipientsOf } from '../src/config/recipients.ts'
import type { Config } from '../src/config/schema.ts'
import type { RotationReport } from '../src/contract/results.ts'
import { HoldfastError } from '../src/core/errors.ts'
import type { Artifact, KeyNote } from '../src/core/records.ts'
import { archiveOf } from '../src/core/transitions.ts'
import { fileKeyOf, headerFor, readHeader } from '../src/pipeline/age-header.ts'
import { identitiesIn, type Identity, recipientBytes } from '../src/pipeline/age-keys.ts'
import type { Store } from '../src/storage/store.ts'
import { type RunningContext, withProgress } from './context.ts'
import { openSource, type Services, sourceOf } from './services.ts'

type Frozen = NonNullable<RotationReport['frozen']>[number]
type Problem = RotationReport['problems'][number]

/** Maximum number of ids and problems that a report lists. */
const MOST = 20
/** Limit per run, because each retrieval adds events to the workflow history. The next run continues. */
const MOST_THAWED = 500

/** Creates the key rotation activity. It stores re-wrapped file keys in key notes next to each recovery point, so no data is rewritten. */
export function createRotation(services: Services) {
  const { config } = services
  const { identityFile } = config.encryption

  return {
    /** Re-wraps the keys of every recovery point that at least one current recipient cannot decrypt. */
    async rotateKeys({ source, dryRun, thaw = false }: { source: string; dryRun: boolean; thaw?: boolean }): Promise<RotationReport> {
      return withProgress(async (context) => {
        const recipients = recipientsOf(config.encryption)
        for (const recipient of recipients) recipientBytes(recipient)
        const done: Done = { points: [], rotated: [], problems: [], frozen: [], thaw }
        const seen = new Set<string>()
        // The next replication run copies key notes to the replicas. Only recovery points that exist solely in a replica are rotated in
        // that repository.
        for (const repository of placesOf(config, source)) {
          const at = repository === undefined ? { source } : { source, repository }
          const { store, catalog } = await openSource(services, source, repository)
          await catalog.checkRepositoryId()
          const all = await catalog.listPoints(source)
          const there = all.filter(({ id }) => !seen.has(id))
          for (const { id } of there) seen.add(id)
          const archives = new Map(there.map((point) => [point.id, archiveOf(point, all) ?? 'an archive']))
          await rotateIn({ at, store, catalog, recipients, context }, archives, dryRun, done)
        }
        const { points, rotated, problems, frozen } = done
        return {
          source,
          recipients,
          points: points.length,
          rotated: rotated.length,
          ids: rotated.slice(0, MOST),
          former: formerOf(points, recipients),
          problems: problems.slice(0, MOST),
          ...(frozen.length > 0 && { frozen: frozen.slice(0, MOST_THAWED) }),
        }
      })
    },
  }

  /** Rotates the keys in one repository. A retry skips the recovery points that an earlier attempt has finished. */
  async function rotateIn(place: Wrapping, archives: ReadonlyMap<string, string>, dryRun: boolean, done: Done): Promise<void> {
    const { at, catalog, recipients, context } = place
    const { points, problems } = await surveyKeys(catalog, at, [...archives.keys()])
    done.points.push(...points)
    done.problems.push(...problems)
    const closed = points.filter(({ open }) => recipients.some((one) => !open.includes(one)))
    const wrap = dryRun || closed.length === 0 ? async () => {} : await wrapping(place)
    for (const { id } of closed) {
      context.onProgress({ phase: `keys of ${id}`, parts: done.rotated.length })
      const problem = await wrap(id).catch((error: unknown) => standing(at, id, error))
      if (!problem) done.rotated.push(id)
      else if (done.thaw && problem.code === 'POINT_ARCHIVED') done.frozen.push(frozenOf(problem, archives.get(id) ?? ''))
      else done.problems.push(problem)
    }
  }

  async function wrapping({ at: { source }, store, catalog, recipients, context }: Wrapping): Promise<(id: string) => Promise<undefined>> {
    if (identityFile === undefined)
      throw new HoldfastError('KEY_MISSING', 'Cannot rotate keys: this worker has no age identity', {
        next: 'set encryption.identityFile in the configuration of the worker',
      })
    const identities = await identitiesIn(identityFile)
    const headersOf = catalog.headers()
    return async (id) => {
      const { manifest } = await catalog.readManifest(source, id)
      const headers = await mapConcurrently(ownEncrypted(manifest), async (artifact) => {
        const fileKey = await keyOf(store, artifact, identities, await headersOf(artifact))
        return { key: artifact.key, header: headerFor(fileKey, recipients).toString() }
      })
      await context.requireCurrent()
      const { workflowId, runId } = context
      const now = new Date().toISOString()
      const note: KeyNote = { format: 'holdfast/v1', type: 'keys', source, id, at: now, recipients, headers, workflowId, runId }
      await catalog.addKeys(note)
      return undefined
    }
  }
}

interface At {
  source: string
  /** A replica repository. Defaults to the source's own repository. */
  repository?: string
}

interface Wrapping {
  at: At
  store: Store
  catalog: Catalog
  recipients: string[]
  context: RunningContext
}

/** Results accumulated over all repositories. */
interface Done {
  points: Opened[]
  rotated: string[]
  problems: Problem[]
  frozen: Frozen[]
  /** True if the workflow will retrieve recovery points from archive storage classes. */
  thaw: boolean
}

const frozenOf = ({ id, repository }: Problem, archived: string): Frozen => ({
  id,
  ...(repository !== undefined && { repository }),
  archived,
})

interface Opened {
  id: string
  /** The recipients that can decrypt the recovery point. */
  open: string[]
}

/** Reads the recipients of each recovery point that has encrypted objects of its own. Unreadable records are returned as problems. */
async function surveyKeys(catalog: Catalog, at: At, ids: readonly string[]): Promise<{ points: Opened[]; problems: Problem[] }> {
  const { source } = at
  const problems: Problem[] = []
  const found = await mapConcurrently(ids, async (id) => {
    try {
      const { manifest } = await catalog.readManifest(source, id)
      if (ownEncrypted(manifest).length === 0) return []
      return [{ id, open: openFor(manifest, await catalog.keysOf(source, id)) }]
    } catch (error) {
      problems.push(standing(at, id, error))
      return []
    }
  })
  return { points: found.flat(), problems }
}

/** Counts, for each recipient that is no longer configured, the recovery points that it can decrypt. */
function formerOf(points: readonly Opened[], recipients: readonly string[]): Record<string, number> {
  const counts: Record<string, number> = {}
  for (const one of points.flatMap(({ open }) => open)) if (!recipients.includes(one)) counts[one] = (counts[one] ?? 0) + 1
  return counts
}

/** Unwraps the file key from the object's own header, or else from a key note. Key notes are never moved to an archive storage class. */
async function keyOf(
  store: Store,
  { key }: Artifact,
  identities: readonly Identity[],
  later: readonly (() => Promise<string | undefined>)[],
): Promise<Buffer> {
  const own = await readHeader(store, key).catch((error: unknown) => {
    if (error instanceof HoldfastError && error.code === 'POINT_ARCHIVED') return error
    throw error
  })
  const opened = own instanceof HoldfastError ? undefined : fileKeyOf(own, identities, key)
  if (opened) return opened
  for (const read of later) {
    const header = await read()
    const fileKey = header === undefined ? undefined : fileKeyOf(Buffer.from(header), identities, key)
    if (fileKey) return fileKey
  }
  throw own instanceof HoldfastError
    ? own
    : new HoldfastError('KEY_WRONG', `Cannot decrypt ${key} with the age identity of this worker`, { object: key })
}

const STANDING: readonly string[] = ['KEY_WRONG', 'INTEGRITY', 'SIGNATURE_INVALID', 'NOT_FOUND', 'POINT_ARCHIVED']

/** Converts an error that affects only this recovery point into a reported problem. Rethrows other errors, which fail the attempt. */
function standing({ source, repository }: At, id: string, error: unknown): Problem {
  if (!(error instanceof HoldfastError) || !STANDING.includes(error.code)) throw error
  const { code, message } = error
  const thaw = `it is in an archive storage class. To retrieve it: holdfast rotate-keys ${source} --retrieve`
  return { id, ...(repository !== undefined && { repository }), code, message: code === 'POINT_ARCHIVED' ? thaw : message }
}

/** Lists the repositories of a source: `undefined` for its own repository, then the names of its replica repositories. */
export function placesOf(config: Config, source: string): (string | undefined)[] {
  const [, ...copies] = repositoriesOf(sourceOf(config, source))
  return [undefined, ...copies]
}
