/**
 * Chooses between the credentials of a store that are present on this machine, and those in the recovery kit. After a
 * break-in, the keys are replaced first, so the kit's may no longer work.
 */
import { dirname } from 'node:path'
import { mapPaths, parseConfig } from '../../config/load.ts'
import { type RepositoryConfig, repositorySchema } from '../../config/schema.ts'
import { hasErrorCode } from '../../core/errors.ts'
import { findRepositoryMarker, listCredentials } from '../../repository/stores/open.ts'
import { formatRepositoryLocation, getLocalPath, STORES } from '../../repository/stores/registry.ts'
import { until } from '../../util/concurrency/wait.ts'
import type { RecoveryKit } from './kit-file.ts'
import { isInFolder, type RecoveredConfig } from './unpack.ts'

/** The values of some settings of a repository, by key. */
type Credentials = Record<string, string>

/** A lost store must not delay the recovery from the others. */
const PROBE_TIMEOUT_MS = 10_000

const UNCHECKED = 'Their rights are unchecked, and may be too few or too many. holdfast doctor tests them.'

/**
 * Keeps the kit's credentials of each repository, unless its store refuses them or they are missing. The repository is
 * then pointed at the first present credentials that the store accepts: the files and variables that the original
 * configuration names, and then the provider's own variables. The keys for decryption and signing are never changed.
 *
 * @param named - The repositories whose location and credentials the user has given.
 * @returns A note for each repository that uses other credentials than the kit's, or has refused some.
 */
export async function selectCredentials(
  recovered: RecoveredConfig,
  kit: RecoveryKit,
  named: readonly string[] = [],
): Promise<string[]> {
  const { repositories: originals } = parseConfig(kit.config, kit.configFile)
  const tries = Object.entries((await recovered.load()).repositories).map(async ([name, repository]) => {
    // A store that the user has named instead has its own credentials.
    const original = originals[name]
    const isSameStore = original && formatRepositoryLocation(original) === formatRepositoryLocation(repository)
    const candidates = isSameStore && !named.includes(name) ? listCandidates(original, dirname(kit.configFile)) : []
    return { name, repository, ...(await findReplacement(repository, candidates)) }
  })

  const notes: string[] = []
  for (const { name, repository, accepted, refused } of await Promise.all(tries)) {
    for (const [key, value] of Object.entries(accepted ?? {})) await recovered.set(['repositories', name, key], value)
    if (accepted)
      notes.push(
        `The repository ${name} uses the credentials in ${describe(accepted)}, because those of the kit do not work. ${UNCHECKED}`,
      )
    else if (named.includes(name) && !getLocalPath(repository))
      notes.push(`The repository ${name} uses the credentials that you gave, not those of the kit. ${UNCHECKED}`)
    else notes.push(...refused.map((one) => `The repository ${name} also refused the credentials in ${describe(one)}.`))
  }
  return notes
}

const describe = (credentials: Credentials): string => Object.values(credentials).join(' and ')

function listCandidates(original: RepositoryConfig, oldFolder: string): Credentials[] {
  const named: Credentials = Object.fromEntries(listCredentials(original).map(({ at, value }) => [at[0], value]))
  if (Object.keys(named).length === 0) return []

  // The old folder belongs to the former installation, and may be deleted with it.
  let isInOldFolder = false
  mapPaths({ repositories: { original: { ...named, type: original.type } } }, (path) => {
    isInOldFolder ||= !path.startsWith('/') || isInFolder(oldFolder, path)
    return path
  })

  const { secretVariables = {} }: { secretVariables?: Credentials } = STORES[original.type]
  const variables = Object.entries(secretVariables).filter(([key]) => key in original)
  const fromVariables = Object.fromEntries(variables.map(([key, variable]) => [key, `\${env:${variable}}`]))
  const hasOtherVariables = variables.length > 0 && describe(fromVariables) !== describe(named)
  return [...(isInOldFolder ? [] : [named]), ...(hasOtherVariables ? [fromVariables] : [])]
}

/** Tries the candidates only if the configured credentials do not work. */
async function findReplacement(repository: RepositoryConfig, candidates: Credentials[]) {
  const refused: Credentials[] = []
  if (candidates.length === 0) return { refused }
  const configured = await probeCredentials(repository)
  if (configured !== 'refused' && configured !== 'missing') return { refused }

  for (const candidate of candidates) {
    const answer = await probeCredentials(repositorySchema.parse({ ...repository, ...candidate }))
    if (answer === 'accepted') return { accepted: candidate, refused }
    if (answer === 'refused') refused.push(candidate)
    if (answer === 'unreachable') break
  }
  return { refused }
}

/** Reads the marker of a repository. The cause of an `unknown` answer is reported when the repository is read. */
async function probeCredentials(settings: RepositoryConfig) {
  const probe = async () => ({ marker: await findRepositoryMarker(settings) })
  try {
    const { marker } = await until(probe, { timeoutMs: PROBE_TIMEOUT_MS, label: 'the repository' })
    return marker ? 'accepted' : 'unknown'
  } catch (error) {
    if (hasErrorCode(error, 'STORE_DENIED')) return 'refused'
    if (hasErrorCode(error, 'SECRET_MISSING', 'CONFIG_INVALID')) return 'missing'
    return hasErrorCode(error, 'STORE_UNREACHABLE', 'PROCESS_TIMEOUT') ? 'unreachable' : 'unknown'
  }
}
