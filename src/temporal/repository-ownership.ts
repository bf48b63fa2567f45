/** Claims the repositories for a control plane, and checks that no other control plane has claimed them since. */
import { hostname } from 'node:os'
import type { Client } from '@temporalio/client'
import { until } from '../util/concurrency/wait.ts'
import type { Config } from '../config/schema.ts'
import { errors, messageOf } from '../core/errors.ts'
import type { PointSummary } from '../core/records/schemas.ts'
import { isNewerTakeover, selectNewestTakeover, type Takeover, takenOverError } from '../core/records/takeovers.ts'
import type { Catalog } from '../repository/catalog/catalog.ts'
import { readOwnership, writeOwnership } from './notices.ts'

/** The repositories of an installation. */
export interface Repositories {
  config: Config
  catalog(repository: string): Promise<Catalog>
}

/** The repositories, and the Temporal namespace of the control plane that uses them. */
type ControlPlane = Repositories & { client: Client }

/** The newest takeover in a repository. `problem` says why the repository could not be read or written. */
export interface RecordedTakeover {
  repository: string
  takeover?: Takeover
  problem?: string
}

const REPOSITORY_TIMEOUT_MS = 10_000

function askRepository(
  { catalog }: Repositories,
  repository: string,
  timeoutMs: number,
  ask: (catalog: Catalog) => Promise<Takeover | undefined>,
): Promise<RecordedTakeover> {
  const call = async () => ({ repository, takeover: await ask(await catalog(repository)) })
  return until(call, { timeoutMs, label: `the repository ${repository}` }).catch((error: unknown) => ({
    repository,
    problem: messageOf(error),
  }))
}

/** Reads the newest takeover of each repository. Never throws. */
export const readTakeovers = (
  repositories: Repositories,
  timeoutMs = REPOSITORY_TIMEOUT_MS,
): Promise<RecordedTakeover[]> =>
  Promise.all(
    Object.keys(repositories.config.repositories).map((name) =>
      askRepository(repositories, name, timeoutMs, (catalog) => catalog.findTakeover()),
    ),
  )

/**
 * Writes a takeover to each repository that has answered with an older one or none. Returns the new state of all. Never
 * throws.
 */
export function spreadTakeover(
  repositories: Repositories,
  takeover: Takeover,
  recorded: RecordedTakeover[],
): Promise<RecordedTakeover[]> {
  const write = (catalog: Catalog) => catalog.recordTakeover(takeover).then(() => takeover)
  return Promise.all(
    recorded.map((state) =>
      state.problem === undefined && isNewerTakeover(takeover, state.takeover)
        ? askRepository(repositories, state.repository, REPOSITORY_TIMEOUT_MS, write)
        : state,
    ),
  )
}

interface ClaimOptions {
  /** The name of the person who takes over. */
  person: string
  /** The takeovers that the caller has learned of elsewhere. */
  known?: (Takeover | undefined)[]
  /** If true, a control plane that already has the newest takeover keeps its number. */
  keepsOwn?: boolean
}

/**
 * Makes a control plane the owner of the repositories. A repository that does not answer gets the record later, from a
 * control worker.
 *
 * @returns The takeover, and the state of each repository.
 */
export async function claimRepositories(plane: ControlPlane, { person, known = [], keepsOwn }: ClaimOptions) {
  const [recorded, { own, replacedBy }] = await Promise.all([readTakeovers(plane), readOwnership(plane.client)])
  const newest = selectNewestTakeover([own, replacedBy, ...known, ...recorded.map(({ takeover }) => takeover)])
  const next = {
    number: (newest?.number ?? 0) + 1,
    createdAt: new Date().toISOString(),
    address: plane.config.temporal.address,
    actor: `${person}@${hostname()}`,
  }
  const takeover = keepsOwn && own && own === newest ? own : next

  // Temporal comes first, because its workers would attribute a record that Temporal does not know to another control
  // plane.
  await writeOwnership(plane.client, { own: takeover })
  return { takeover, repositories: await spreadTakeover(plane, takeover, recorded) }
}

/**
 * Returns the takeover that has replaced this control plane, if a repository that answers within `timeoutMs` has one.
 */
export async function findReplacement(plane: ControlPlane, timeoutMs?: number): Promise<Takeover | undefined> {
  const newest = selectNewestTakeover((await readTakeovers(plane, timeoutMs)).map(({ takeover }) => takeover))
  return newest && isNewerTakeover(newest, (await readOwnership(plane.client)).own) ? newest : undefined
}

/** Throws TAKEN_OVER if a repository shows that another control plane has taken over. */
export async function requireOwnership(plane: ControlPlane): Promise<void> {
  const replacement = await findReplacement(plane)
  if (replacement) throw takenOverError('delete or move backups', replacement)
}

/** Throws TAKEN_OVER if a later control plane wrote one of the recovery points. This check needs no takeover record. */
export async function requireOwnPoints({ client }: ControlPlane, points: readonly PointSummary[]): Promise<void> {
  if (!points.some(({ takeover }) => takeover)) return
  const { own } = await readOwnership(client)
  const foreign = points.find(({ takeover = 0 }) => takeover > (own?.number ?? 0))
  if (!foreign) return
  const { source, id, takeover } = foreign
  throw errors.takenOver(
    `Cannot delete backups of ${source}: another control plane has taken over, and wrote ${id} (takeover ${takeover})`,
    {
      object: id,
    },
  )
}
