/** Starts Azurite, Microsoft's emulator of Azure Blob Storage, for the slow tests. */
import { randomBytes } from 'node:crypto'
import { existsSync } from 'node:fs'
import { mkdir, readFile, rename, rm } from 'node:fs/promises'
import { Agent } from 'node:https'
import { join } from 'node:path'
import { BlobServiceClient, type ContainerClient, StorageSharedKeyCredential } from '@azure/storage-blob'
import { cacheDir } from '../../src/util/process/command.ts'
import { withLock } from '../../src/util/process/lock.mjs'
import { run } from '../../src/util/process/run.ts'
import { createCertificate } from './certificate.ts'
import { freePort } from './ports.ts'
import { createServerDir, type Server, startServer } from './server.ts'

const VERSION = '3.37.0'

export interface AzuriteServer extends Server {
  /** The settings of an `azure` repository in an empty container. */
  settings: { account: string; accountKey: string; container: string; endpoint: string; caFile?: string }
  /** A client for that container. */
  container: ContainerClient
}

/**
 * Starts Azurite on loopback with a random account key. With `tls`, it also accepts OAuth tokens, whose signatures it
 * does not check.
 */
export async function startAzurite({ tls = false } = {}): Promise<AzuriteServer> {
  const program = join(await ensureAzurite(), 'node_modules/azurite/dist/src/blob/main.js')
  const port = await freePort()
  const { dir, remove } = await createServerDir(undefined, 'holdfast-azurite-')
  const certificate = tls ? await createCertificate(dir) : undefined
  const [account, accountKey] = ['holdfast', randomBytes(32).toString('base64')]
  const endpoint = `${tls ? 'https' : 'http'}://127.0.0.1:${port}/${account}`
  const options = {
    retryOptions: { maxTries: 1 },
    agent: certificate && new Agent({ ca: await readFile(certificate.caFile) }),
  }
  const container = new BlobServiceClient(
    endpoint,
    new StorageSharedKeyCredential(account, accountKey),
    options,
  ).getContainerClient('backups')
  const args = [program, '--blobHost', '127.0.0.1', '--blobPort', String(port), '--location', dir]
  // The SDK uses a newer API version than Azurite knows.
  args.push('--silent', '--disableTelemetry', '--skipApiVersionCheck')
  if (certificate) args.push('--cert', certificate.certFile, '--key', certificate.keyFile, '--oauth', 'basic')
  const server = await startServer({
    what: `Azurite on ${endpoint}`,
    command: { program: process.execPath, args, env: { AZURITE_ACCOUNTS: `${account}:${accountKey}` }, cwd: dir },
    logFile: join(dir, 'azurite.log'),
    isReady: () => container.createIfNotExists().then(Boolean, () => false),
    cleanUp: remove,
  })
  const settings = { account, accountKey, container: container.containerName, endpoint, caFile: certificate?.caFile }
  return { ...server, settings, container }
}

/** Installs Azurite into the cache if it is missing, without running install scripts. Returns the directory. */
export function ensureAzurite(): Promise<string> {
  const folder = join(cacheDir(), `azurite-${VERSION}`)
  return withLock(`npm ${folder}`, async () => {
    // The directory is created by a rename, so it is complete if it exists.
    if (existsSync(folder)) return folder
    await rm(`${folder}.new`, { recursive: true, force: true })
    await mkdir(`${folder}.new`, { recursive: true })
    const args = [
      'install',
      '--prefix',
      `${folder}.new`,
      '--ignore-scripts',
      '--no-audit',
      '--no-fund',
      `azurite@${VERSION}`,
    ]
    await run({ program: 'npm', args }, { timeoutMs: 900_000 })
    await rename(`${folder}.new`, folder)
    return folder
  })
}
