import { join } from 'node:path'
import { isNewerTakeover, selectNewestTakeover, type Takeover } from '../core/records/takeovers.ts'
import { readJson, writePrivateFile } from '../util/filesystem/durable-files.ts'
import { type TemporalEndpoint, withShortConnection } from '../util/network/temporal-connection.ts'
import { readOwnership, type Ownership } from './notices.ts'

/** How long a command waits for the standby Temporal before it continues without its answer. */
const STANDBY_TIMEOUT_MS = 3_000
const STATE_FILE = 'takeover.json'

/** Returns the settings with the standby as the server in use, and the former server as the standby. */
export function swapServers<T extends TemporalEndpoint>(temporal: T): T {
  const { address, ui, standby } = temporal
  return standby ? { ...temporal, address: standby.address, ui: standby.ui, standby: { address, ui } } : temporal
}

/** Returns the settings for the server of a takeover. They are unchanged unless it names their standby. */
export const followTakeover = <T extends TemporalEndpoint>(temporal: T, takeover: Takeover | undefined): T =>
  takeover && takeover.address === temporal.standby?.address ? swapServers(temporal) : temporal

/**
 * Lists the takeovers that the server at `address` knows. Its own gets that address, because other machines may use
 * other names for it.
 */
export const listKnownTakeovers = (address: string, { own, replacedBy }: Ownership): (Takeover | undefined)[] => [
  own && { ...own, address },
  replacedBy,
]

/** Returns the newest takeover that a worker on this machine has seen. An unreadable file counts as missing. */
export const readSeenTakeover = (stateDir: string): Promise<Takeover | undefined> =>
  readJson<Takeover>(join(stateDir, STATE_FILE)).catch(() => undefined)

/** Remembers a takeover across restarts, unless a newer one is remembered. */
export async function saveSeenTakeover(stateDir: string, takeover: Takeover): Promise<void> {
  const saved = await readSeenTakeover(stateDir)
  if (isNewerTakeover(saved, takeover) || JSON.stringify(saved) === JSON.stringify(takeover)) return
  await writePrivateFile(join(stateDir, STATE_FILE), JSON.stringify(takeover))
}

/**
 * Returns the settings of the Temporal server in use. Asks only the standby, so that a command never waits for a lost
 * region. Sends no request if no standby is configured, and never throws.
 *
 * @param written - The settings as the configuration file has them.
 */
export async function selectTemporal<T extends TemporalEndpoint>(written: T, stateDir: string): Promise<T> {
  if (!written.standby) return written
  const standby = swapServers(written)
  const ownership = await askOwnership(standby, STANDBY_TIMEOUT_MS).catch(() => ({}))
  const known = [...listKnownTakeovers(standby.address, ownership), await readSeenTakeover(stateDir)]
  return followTakeover(written, selectNewestTakeover(known))
}

/** Reads the ownership of a server on a new connection. Throws if the server does not answer in time. */
export const askOwnership = (endpoint: TemporalEndpoint, timeoutMs: number): Promise<Ownership> =>
  withShortConnection(endpoint, timeoutMs, readOwnership)
