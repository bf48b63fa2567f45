/**
 * Confirms that a site's data directory on this machine belongs to that site. A worker's role is only a claim, and both
 * sites may have the same paths, port and system identifier, so a worker on the wrong host would stop or replace the
 * other site's server.
 */
import { realpath } from 'node:fs/promises'
import { join, resolve } from 'node:path'
import { errors, ignoreErrorCodes } from '../core/errors.ts'
import { quoteShellArg } from '../core/shell.ts'
import { pathExists } from '../util/filesystem/missing-files.ts'
import { resolvesToThisMachine } from '../util/network/local-address.ts'
import { identifyServer, readPidFileLines } from '../postgres/server/server-identity.ts'
import { readSiteControlData } from './control-data.ts'
import { epochFolder, readEpochFolderFile, writeEpochFolderFile } from './epoch.ts'
import { querySite, type Site, siteConnectionString } from './site.ts'

/**
 * The file in the epoch folder that names the site, for the times when neither its address nor its server can identify
 * it.
 */
const SITE_FILE = 'site'

/** Where a site is, as seen from this machine. `reason` is a clause for messages. */
type SiteLocation =
  | { place: 'here'; proof: 'address' | 'server' | 'record' | 'elimination' }
  | { place: 'elsewhere' | 'unknown'; reason: string }

const resolvePath = (path: string): Promise<string> => realpath(path).catch(() => resolve(path))

/**
 * Finds out whether a site is on this machine. Changes nothing. Connects to a server only if the addresses do not
 * decide, as behind NAT, and then waits at most three seconds for each.
 *
 * @param other - The group's other site, if it has one.
 * @returns The site's location. `elimination` shows only that the directory is empty or has the group's cluster, and is
 *   not the other site's.
 */
export async function locateSite(site: Site, other: Site | undefined): Promise<SiteLocation> {
  const elsewhere = (reason: string) => ({ place: 'elsewhere', reason }) as const
  const [hasAddress, hasOtherAddress] = await Promise.all(
    [site, other].map((each) => each && resolvesToThisMachine(each.address)),
  )
  const sharesPath = other !== undefined && (await resolvePath(site.dataDir)) === (await resolvePath(other.dataDir))

  // A server names its own address, also while it accepts no sessions.
  const pidFile = await readPidFileLines(site.dataDir)
  const listensAs = ({ address, port }: Site) => pidFile[5] === address && Number(pidFile[3]) === port
  if (other && listensAs(other) && !listensAs(site))
    return elsewhere(`the server in ${site.dataDir} has the address of ${other.name}`)

  // Addresses decide without a connection, unless this machine has both or neither.
  if (hasAddress && !(sharesPath && hasOtherAddress)) return { place: 'here', proof: 'address' }
  if (sharesPath && hasOtherAddress && !hasAddress)
    return elsewhere(`this machine has the address of ${other.name}, ${other.address}`)

  const server = await identifyServer(siteConnectionString(site), site.dataDir)
  if (server?.isLocal) return { place: 'here', proof: 'server' }
  if (server)
    return elsewhere(`the server at ${site.address}:${site.port} does not run in ${site.dataDir} on this machine`)

  // The record may have been copied with a disk, so a running server takes precedence.
  const recorded = (await readEpochFolderFile(site, SITE_FILE))?.trim()
  if (recorded === site.name && pidFile.length === 0) return { place: 'here', proof: 'record' }
  const otherServer = other && (await identifyServer(siteConnectionString(other), other.dataDir))
  if (recorded === site.name && !(sharesPath && otherServer?.isLocal)) return { place: 'here', proof: 'record' }
  if (other && otherServer?.isLocal) return elsewhere(`this machine runs the server of ${other.name}`)
  if (other && otherServer) {
    if (await isEmptyOrReplicaOf(site, other)) return { place: 'here', proof: 'elimination' }
    return { place: 'unknown', reason: `the cluster in ${site.dataDir} is not a copy of the cluster of ${other.name}` }
  }
  if (recorded)
    return elsewhere(`${join(epochFolder(site), SITE_FILE)} says that the data directory belongs to ${recorded}`)
  return {
    place: 'unknown',
    reason: `${site.address} is not an address of this machine alone, and no server of the group answers`,
  }
}

/** Returns true if a site's data directory has no cluster, or has the system identifier of the other site's server. */
async function isEmptyOrReplicaOf(site: Site, other: Site): Promise<boolean> {
  const control = await readSiteControlData(site).catch(ignoreErrorCodes('NOT_FOUND'))
  if (!control) return true
  const [row] = await querySite<{ id: string }>(other, 'select system_identifier::text as id from pg_control_system()')
  return control.systemId === row?.id
}

/**
 * Requires that a site is on this machine. Records the result if a server has confirmed it, because the server may be
 * stopped next time.
 *
 * @throws WRONG_HOST if the site is elsewhere, or if nothing shows where it is.
 */
export async function requireLocalSite(site: Site, other: Site | undefined): Promise<void> {
  const location = await locateSite(site, other)
  if (location.place === 'here') {
    const isNewProof =
      location.proof !== 'address' && (await readEpochFolderFile(site, SITE_FILE))?.trim() !== site.name
    if (isNewProof && (await pathExists(site.dataDir))) await writeEpochFolderFile(site, SITE_FILE, `${site.name}\n`)
    return
  }
  const folder = quoteShellArg(epochFolder(site))
  const move = `run the worker with the role host:${site.host} only on the machine at ${site.address}, or correct the site in holdfast.yaml`
  const declare = `If this machine is ${site.name}, behind NAT, run here: mkdir -p ${folder} && echo ${site.name} >${folder}/${SITE_FILE}`
  const problem = location.place === 'elsewhere' ? 'is not on' : 'cannot be shown to be on'
  throw errors.wrongHost(
    `Cannot act on ${site.name}: the site ${problem} the machine of this worker (${location.reason})`,
    {
      object: site.name,
      next: location.place === 'elsewhere' ? move : `${move}. ${declare}`,
    },
  )
}
