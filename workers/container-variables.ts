/**
 * Compares the variables of a container with the configuration. The image reads them only at its first start, so a
 * later change in Compose or in the Helm chart has no effect.
 */
import type { Client } from '@temporalio/client'
import type { Config, SourceConfig } from '../src/config/schema.ts'
import { messageOf } from '../src/core/errors.ts'
import { formatList } from '../src/core/format.ts'
import { getTraits } from '../src/drivers/registry.ts'
import { parseAnyConnection } from '../src/postgres/connection/conninfo.ts'
import { parseNewLocation } from '../src/repository/new-location.ts'
import { formatRepositoryLocation } from '../src/repository/stores/registry.ts'
import { reportProblem } from '../src/temporal/notices.ts'
import { redact } from '../src/util/logging/redaction.ts'
import { resolveSecret } from '../src/util/settings/secrets.ts'

type Settings = Record<string, unknown>

/** Returns how the configuration differs from the value of a variable, or undefined if they agree. */
type Comparison = (value: string, config: Config) => Promise<string | undefined> | string | undefined

const COMPARISONS: Record<string, Comparison> = {
  HOLDFAST_CONNECTION: compareConnection,
  HOLDFAST_REPOSITORY: compareRepository,
  HOLDFAST_FREQUENT: (value, config) => compareSwitch(value, hasFrequentBackups(config), 'backups every few minutes'),
  HOLDFAST_CONTINUOUS: (value, config) => compareSwitch(value, hasStreaming(config), 'streaming'),
}

/** Says in the log and in the status which variables of the container have no effect. Never throws. */
export async function reportIgnoredVariables(
  client: Client,
  config: Config,
  report: (line: string) => void,
): Promise<void> {
  if (!process.env['HOLDFAST_IN_CONTAINER']) return
  const differences = await listIgnoredVariables(config)
  const advice = 'Only the first start reads these settings. Edit holdfast.yaml, or correct or remove them'
  const text = differences.length > 0 ? `${differences.join('. ')}. ${advice} (docs/containers.md#the-first-start)` : ''
  if (text) report(`warning: ${text}`)
  await reportProblem(client, 'variablesIgnored', text)
}

/** Describes each variable that is set and differs from the configuration. The result has no secret. */
export async function listIgnoredVariables(config: Config): Promise<string[]> {
  const differences: string[] = []
  for (const [name, compare] of Object.entries(COMPARISONS)) {
    const value = process.env[name]
    try {
      const difference = value && (await compare(value, config))
      if (difference) differences.push(`${name} ${difference}`)
    } catch (error) {
      differences.push(`${name} is invalid: ${redact(messageOf(error))}`)
    }
  }
  return differences
}

async function compareConnection(value: string, config: Config): Promise<string | undefined> {
  // `init` replaces the database name with the name of each database that it finds.
  const { dbname, ...wanted } = parseAnyConnection(value)
  const connections = new Set(listSettings(config).flatMap((source) => getTraits(source).connection ?? []))
  const configured = await Array.fromAsync(connections, (connection) =>
    resolveSecret(connection)
      .then(parseAnyConnection)
      .catch(() => ({})),
  )
  const keys = listDifferingKeys(wanted, configured)
  return keys.length > 0 ? `differs from holdfast.yaml in ${formatList(keys)}` : undefined
}

async function compareRepository(value: string, { repositories }: Config): Promise<string | undefined> {
  const { config, settings, secretKeys } = parseNewLocation(value)
  const location = formatRepositoryLocation(config)
  const configured = Object.values(repositories)
  const matches = configured.filter((other) => formatRepositoryLocation(other) === location)
  if (matches.length === 0)
    return `is ${location}, but the backups go to ${formatList(configured.map(formatRepositoryLocation))}; holdfast repository move changes that`

  // The first start has also copied the store's own variables, such as AWS_SECRET_ACCESS_KEY.
  const resolveSecrets = async (entry: Settings): Promise<Settings> => {
    const resolved = { ...entry }
    for (const key of secretKeys) resolved[key] = await resolveSecret(String(entry[key] ?? '')).catch(() => undefined)
    return resolved
  }
  const keys = listDifferingKeys(await resolveSecrets(settings), await Array.fromAsync(matches, resolveSecrets))
  return keys.length > 0 ? `and the store's variables differ from holdfast.yaml in ${formatList(keys)}` : undefined
}

/** Returns the keys of `wanted` in which the most similar candidate differs. */
function listDifferingKeys(wanted: Settings, candidates: readonly Settings[]): string[] {
  const keys = Object.keys(wanted)
  const differences = candidates.map((candidate) => keys.filter((key) => candidate[key] !== wanted[key]))
  return differences.toSorted((a, b) => a.length - b.length)[0] ?? keys
}

function compareSwitch(value: string, isConfigured: boolean, feature: string): string | undefined {
  const isWanted = value === 'true' || value === '1'
  return isWanted === isConfigured ? undefined : `is ${value}, but holdfast.yaml has ${isWanted ? 'no ' : ''}${feature}`
}

/** Includes the server sources, which may have no database yet. */
const listSettings = ({ sources, serverSources }: Config): SourceConfig[] => [
  ...Object.values(sources),
  ...Array.from(serverSources?.values() ?? [], ({ settings }) => settings),
]

const hasFrequentBackups = (config: Config): boolean =>
  listSettings(config).some(
    ({ schedules }) => 'logical' in schedules && /^every \d+m$/.test(schedules.logical?.calendar ?? ''),
  )

const hasStreaming = ({ sources }: Config): boolean =>
  Object.values(sources).some((source) => getTraits(source).streamedArchive !== undefined)
