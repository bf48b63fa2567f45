/**
 * Chooses between the credentials of a store that are present on this machine, and those in the recovery kit. After a
 * break-in, the keys are replaced first, so the kit's may no longer work.
 */
import { dirname } from 'node:path'
import { mapPaths, parseConfig } from '../../config/load.ts'
import { type RepositoryConfig, repositorySchema } from '../../config/schema.ts'
import { hasErrorCode } from '../../core/errors.ts'
import { findRepositoryMarker, listCredentials } from '../../repository/stores/open.ts'
import { formatRepositoryLocation, STORES } from '../../repository/stores/registry.ts'
import { until } from '../../util/concurrency/wait.ts'
import type { RecoveryKit } from './kit-file.ts'
import { isInFolder, type RecoveredConfig } from './unpack.ts'

/** The values of some settings of a repository, by key. */
type Credentials = Record<string, string>

/** A lost store must not delay the recovery from the others. */
const PROBE_TIMEOUT_MS = 10_000

/**
 * Points each repository of the recovered configuration at the first present credentials that its store accepts: the
 * files and variables that the original configuration names, and then the provider's own variables. Otherwise the
 * kit's stay. The keys for decryption and signing are never changed.
 *
 * @returns A sentence for each repository whose credentials were chosen or refused.
 */
export async function selectCredentials(recovered: RecoveredConfig, kit: RecoveryKit): Promise<string[]> {
  const { repositories: originals } = parseConfig(kit.config, kit.configFile)
  const tries = Object.entries((await recovered.load()).repositories).map(async ([name, repository]) => {
    // A store that the user has named instead has its own credentials.
    const original = originals[name]
    const isSameStore = original && formatRepositoryLocation(original) === formatRepositoryLocation(repository)
    const candidates = isSameStore ? listCandidates(original, dirname(kit.configFile)) : []
    return { name, ...(await findAccepted(repository, candidates)) }
  })

  const notes: string[] = []
  for (const { name, accepted, refused } of await Promise.all(tries)) {
    for (const [key, value] of Object.entries(accepted ?? {})) await recovered.set(['repositories', name, key], value)
    if (accepted)
      notes.push(`The repository ${name} uses the credentials in ${describe(accepted)}, not those of the kit.`)
    else
      notes.push(
        ...refused.map(
          (one) => `The repository ${name} refused the credentials in ${describe(one)}, so those of the kit are tried.`,
        ),
      )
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

async function findAccepted(repository: RepositoryConfig, candidates: Credentials[]) {
  const refused: Credentials[] = []
  for (const candidate of candidates) {
    const settings = repositorySchema.parse({ ...repository, ...candidate })
    const probe = async () => ({ marker: await findRepositoryMarker(settings) })
    try {
      const { marker } = await until(probe, { timeoutMs: PROBE_TIMEOUT_MS, label: 'the repository' })
      if (marker) return { accepted: candidate, refused }
    } catch (error) {
      // Absent credentials fail before any request. Other failures are reported when the repository is read.
      if (hasErrorCode(error, 'STORE_DENIED')) refused.push(candidate)
      else if (hasErrorCode(error, 'STORE_UNREACHABLE', 'PROCESS_TIMEOUT')) break
    }
  }
  return { refused }
}
