/**
 * Starts a local single-node Garage. Tests use it as an example of an S3 server that ignores `If-None-Match` and
 * overwrites the object.
 */
import { randomBytes } from 'node:crypto'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { type Server, createServerDir, startServer } from './server.ts'

export interface GarageServer extends Server {
  endpoint: string
  region: string
  /** An empty bucket that the credentials can read and write. */
  bucket: string
  credentials: { accessKeyId: string; secretAccessKey: string }
}

/** Starts Garage in a temporary folder, and resolves once its bucket exists. */
export async function startGarage(): Promise<GarageServer> {
  const program = findProgram('garage')
  const { dir, remove } = await createServerDir(undefined, 'holdfast-garage-')
  const [rpcPort, s3Port] = [await freePort(), await freePort()]
  const [region, bucket, configFile] = ['garage', 'backups', join(dir, 'garage.toml')]
  const settings = [
    `metadata_dir = "${dir}/meta"`,
    `data_dir = "${dir}/data"`,
    'db_engine = "sqlite"',
    'replication_factor = 1',
    `rpc_bind_addr = "127.0.0.1:${rpcPort}"`,
    `rpc_public_addr = "127.0.0.1:${rpcPort}"`,
    `rpc_secret = "${randomBytes(32).toString('hex')}"`,
    '[s3_api]',
    `s3_region = "${region}"`,
    `api_bind_addr = "127.0.0.1:${s3Port}"`,
  ]
  await writeFile(configFile, `${settings.join('\n')}\n`, { mode: 0o600 })
  const garage = async (...args: string[]) => (await run({ program, args: ['-c', configFile, ...args] })).stdout
  const endpoint = `http://127.0.0.1:${s3Port}`
  const server = await startServer({
    what: `Garage on ${endpoint}`,
    command: { program, args: ['-c', configFile, 'server'] },
    logFile: join(dir, 'garage.log'),
    isReady: () => Promise.all([garage('status'), fetch(endpoint)]).then(Boolean, () => false),
    cleanUp: remove,
  })
  const credentials = {
    accessKeyId: `GK${randomBytes(12).toString('hex')}`,
    secretAccessKey: randomBytes(32).toString('hex'),
  }
  try {
    const [node = ''] = (await garage('node', 'id', '--quiet')).split('@')
    await garage('layout', 'assign', '--zone', 'test', '--capacity', '1G', node)
    await garage('layout', 'apply', '--version', '1')
    await garage('key', 'import', '--yes', credentials.accessKeyId, credentials.secretAccessKey)
    await garage('bucket', 'create', bucket)
    await garage('bucket', 'allow', '--read', '--write', bucket, '--key', credentials.accessKeyId)
  } catch (error) {
    await server.stop()
    throw error
  }
  return { endpoint, region, bucket, credentials, ...server }
}
