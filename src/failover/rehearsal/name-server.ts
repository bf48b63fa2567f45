/** Starts the private name server of a rehearsal. */
import { randomBytes } from 'node:crypto'
import { readFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import type { Rfc2136Config } from '../../config/schema.ts'
import { amendError, hasErrorCode } from '../../core/errors.ts'
import { ensureServer, findFreePorts } from '../../driver-kit/scratch-server.ts'
import { giveToPostgres, makePostgresFolder } from '../../postgres/instance/isolated-instance.ts'
import { findProgram } from '../../util/process/command.ts'
import { SCRATCH_USER } from '../../util/process/launch.ts'
import { isServingZone, writeNamedConfig } from '../dns/named-config.ts'

/** The top-level domain `test` is reserved (RFC 6761), so this zone cannot shadow a real one. */
const ZONE = 'rehearsal.test'

/**
 * Returns the path of BIND's name server, or its name if it is missing. Only the PATH of root usually includes
 * /usr/sbin.
 */
export const locateNamed = (): string =>
  findProgram({ program: 'named' }) ?? findProgram({ program: '/usr/sbin/named' }) ?? 'named'

interface NameServerRequest {
  /** The scratch directory. The server runs in a subdirectory until the directory is destroyed. */
  dir: string
  /** The address to which the record points at first. */
  primaryAddress: string
  /** The TTL of the record, in seconds. */
  ttl: number
  signal: AbortSignal
}

/**
 * Starts a name server on loopback with one record and a generated key. Returns the `traffic` entry that updates this
 * record.
 *
 * @throws PROCESS_FAILED if the server does not start.
 */
export async function startNameServer({
  dir: root,
  primaryAddress,
  ttl,
  signal,
}: NameServerRequest): Promise<Rfc2136Config> {
  const job = { dir: join(root, 'dns'), signal }
  const named = locateNamed()
  const [port = 0] = await findFreePorts(1)
  const server = `127.0.0.1:${port}`
  const key = { name: 'rehearsal', algorithm: 'hmac-sha256', secret: randomBytes(32).toString('base64') }
  const records = [{ name: 'db', type: 'A', ttl, value: primaryAddress }]
  await makePostgresFolder(job.dir, SCRATCH_USER)
  const args = await writeNamedConfig(named, { dir: job.dir, zone: ZONE, records, address: '127.0.0.1', port, key })
  for (const file of ['named.conf', 'zone.db']) await giveToPostgres(join(job.dir, file), SCRATCH_USER)
  await ensureServer(job, {
    engine: 'DNS',
    prepare: async () => ({ program: named, args }),
    // The sandbox does not forward UDP.
    trusted: { user: SCRATCH_USER },
    probe: async () => (await isServingZone(server, ZONE)) || undefined,
  }).catch(async (error: unknown) => {
    throw await explainAppArmor(error, dirname(root))
  })
  return { type: 'rfc2136', server, servers: [server], zone: ZONE, record: `db.${ZONE}`, ttl, key }
}

/**
 * The AppArmor profile of Debian and Ubuntu confines named to the directories of the system's name server, unless a
 * local rule exists.
 */
async function explainAppArmor(error: unknown, scratchRoot: string): Promise<unknown> {
  const isEnabled = (await readFile('/sys/module/apparmor/parameters/enabled', 'utf8').catch(() => '')).trim() === 'Y'
  if (!isEnabled || !hasErrorCode(error, 'PROCESS_FAILED')) return error
  const addRule = `echo 'owner ${scratchRoot}/rehearsal-*/dns/{,**} rwk,' >>/etc/apparmor.d/local/usr.sbin.named`
  return amendError(error, {
    next: `if AppArmor denied the access, run as root: ${addRule} && apparmor_parser -r /etc/apparmor.d/usr.sbin.named`,
  })
}
