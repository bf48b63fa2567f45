/** Starts a local S3 server with TLS and a private CA: SeaweedFS or versitygw. */
import { randomBytes } from 'node:crypto'
import { existsSync, readFileSync } from 'node:fs'
import { chmod, mkdir, writeFile } from 'node:fs/promises'
import { Agent as HttpAgent, request as httpRequest } from 'node:http'
import { Agent as HttpsAgent, request as httpsRequest } from 'node:https'
import { join } from 'node:path'
import {
  CreateBucketCommand,
  DeleteBucketCommand,
  DeleteObjectCommand,
  ListObjectsV2Command,
  S3Client,
} from '@aws-sdk/client-s3'
import type { Command } from '../../src/util/process/command.ts'
import { type Certificate, createCertificate } from './certificate.ts'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { type GatewayOptions, seaweedCommand } from './seaweedfs.ts'
import { type Server, createServerDir, startServer } from './server.ts'

const HEALTH_PATH = '/healthz'

/** The environment variable that chooses the default server. The slow suite sets it to `versitygw`. */
export const S3_PROGRAM_VARIABLE = 'HOLDFAST_TEST_S3'

export interface S3Options {
  /**
   * The server program. Defaults to {@link S3_PROGRAM_VARIABLE}, or else `weed` (SeaweedFS), whatever else is
   * installed.
   */
  program?: 'versitygw' | 'weed'
  /**
   * Directory for objects and certificates, kept after `stop()`. Defaults to a temporary directory that `stop()`
   * removes.
   */
  dir?: string
  /** Whether to serve HTTPS. Defaults to true. */
  tls?: boolean
  port?: number
  /**
   * The server's credentials, random by default. Pass the previous credentials to restart a server on the same
   * directory.
   */
  credentials?: { accessKeyId: string; secretAccessKey: string }
  /** If true, the credentials can only read and list objects. Requires `program: 'weed'`. */
  isReadOnly?: boolean
  /**
   * Access key IDs of further users, who share the secret key and have only the rights of bucket policies. Requires
   * versitygw.
   */
  users?: string[]
}

export interface S3Server extends Server {
  dir: string
  port: number
  endpoint: string
  /** Path of the CA certificate in PEM format. Undefined without TLS. */
  caFile: string | undefined
  accessKeyId: string
  secretAccessKey: string
  /** Creates the bucket unless it exists. `objectLock` enables versioning and retention locks. */
  createBucket(name: string, options?: { objectLock?: boolean }): Promise<void>
  /** Deletes a bucket without versioning, and up to 1,000 objects in it. */
  deleteBucket(name: string): Promise<void>
}

/**
 * Starts the server, and resolves once it responds.
 *
 * @throws STORE_UNREACHABLE if the server exits during start-up.
 */
export async function startS3(options: S3Options = {}): Promise<S3Server> {
  const name = options.program ?? process.env[S3_PROGRAM_VARIABLE] ?? 'weed'
  const program = findProgram(name)
  const { dir, remove } = await createServerDir(options.dir, 'holdfast-s3-')
  const tls = options.tls ?? true
  await createDirectories(dir)
  const certificate = tls ? await ensureCertificate(join(dir, 'tls')) : undefined
  const port = options.port ?? (await freePort())
  const keys = options.credentials ?? {
    accessKeyId: `test-${randomBytes(4).toString('hex')}`,
    secretAccessKey: randomBytes(20).toString('hex'),
  }
  const endpoint = `${tls ? 'https' : 'http'}://127.0.0.1:${port}`
  const gateway = { dir, port, certificate, isReadOnly: options.isReadOnly, ...keys }
  const accounts = options.users?.map((access) => [access, { access, secret: keys.secretAccessKey, role: 'user' }])
  if (accounts)
    await writeFile(join(dir, 'users.json'), JSON.stringify({ accessAccounts: Object.fromEntries(accounts) }), {
      mode: 0o600,
    })
  const server = await startServer({
    what: `the S3 server on ${endpoint}`,
    command: name === 'weed' ? await seaweedCommand(program, gateway) : versityCommand(program, gateway),
    logFile: join(dir, 's3.log'),
    isReady: () => isHealthy(`${endpoint}${HEALTH_PATH}`, certificate?.caFile),
    code: 'STORE_UNREACHABLE',
    cleanUp: remove,
  })
  const caFile = certificate?.caFile
  const access = { endpoint, caFile, ...keys }
  const createBucket: S3Server['createBucket'] = (bucket, lock) =>
    ensureBucket(access, bucket, lock?.objectLock ?? false)
  const deleteBucket = (bucket: string) =>
    withS3(access, async (client) => {
      const { Contents = [] } = await client.send(new ListObjectsV2Command({ Bucket: bucket }))
      for (const { Key } of Contents) await client.send(new DeleteObjectCommand({ Bucket: bucket, Key }))
      await client.send(new DeleteBucketCommand({ Bucket: bucket }))
    })
  return { dir, port, ...access, createBucket, deleteBucket, ...server }
}

async function createDirectories(dir: string): Promise<void> {
  // Programs that run as another user, such as pgBackRest, must be able to read the CA certificate.
  await chmod(dir, 0o755)
  for (const name of ['data', 'versions', 'tls']) await mkdir(join(dir, name), { recursive: true, mode: 0o755 })
}

/**
 * Creates the certificate on the first start and reuses it afterwards, so that clients still trust a restarted server.
 */
async function ensureCertificate(dir: string): Promise<Certificate> {
  const files = { caFile: join(dir, 'ca.pem'), certFile: join(dir, 'server.pem'), keyFile: join(dir, 'server.key') }
  return Object.values(files).every((file) => existsSync(file)) ? files : createCertificate(dir)
}

function versityCommand(
  program: string,
  { dir, port, certificate, accessKeyId, secretAccessKey }: GatewayOptions,
): Command {
  return {
    program,
    args: [
      ...['--port', `127.0.0.1:${port}`, '--quiet', '--health', HEALTH_PATH, '--keep-alive'],
      ...(certificate ? ['--cert', certificate.certFile, '--key', certificate.keyFile] : []),
      ...(existsSync(join(dir, 'users.json')) ? ['--iam-dir', dir] : []),
      ...['posix', '--versioning-dir', join(dir, 'versions'), join(dir, 'data')],
    ],
    env: { ROOT_ACCESS_KEY_ID: accessKeyId, ROOT_SECRET_ACCESS_KEY: secretAccessKey },
  }
}

/** Returns true if a GET request to the URL is answered with the status 200. */
export function isHealthy(url: string, caFile: string | undefined): Promise<boolean> {
  return new Promise((resolve) => {
    const request = caFile
      ? httpsRequest(url, { agent: new HttpsAgent({ ca: readFileSync(caFile), keepAlive: false }), timeout: 5_000 })
      : httpRequest(url, { agent: new HttpAgent({ keepAlive: false }), timeout: 5_000 })
    request.once('response', (response) => {
      response.resume()
      resolve(response.statusCode === 200)
    })
    request.once('timeout', () => request.destroy())
    request.once('error', () => resolve(false))
    request.once('close', () => resolve(false))
    request.end()
  })
}

type S3Access = Pick<S3Server, 'endpoint' | 'caFile' | 'accessKeyId' | 'secretAccessKey'>

/** The members that all S3 servers of the toolbox share. */
export type S3Endpoint = S3Access & Pick<S3Server, 'createBucket' | 'stop'>

/** Creates a bucket unless it exists. */
export const ensureBucket = (access: S3Access, name: string, objectLock: boolean): Promise<void> =>
  withS3(access, async (client) => {
    try {
      await client.send(
        new CreateBucketCommand({ Bucket: name, ...(objectLock ? { ObjectLockEnabledForBucket: true } : {}) }),
      )
    } catch (error) {
      if (!(error instanceof Error && ['BucketAlreadyOwnedByYou', 'BucketAlreadyExists'].includes(error.name)))
        throw error
    }
  })

async function withS3(access: S3Access, use: (client: S3Client) => Promise<void>): Promise<void> {
  const client = new S3Client({
    endpoint: access.endpoint,
    region: 'us-east-1',
    forcePathStyle: true,
    credentials: { accessKeyId: access.accessKeyId, secretAccessKey: access.secretAccessKey },
    requestHandler: access.caFile ? { httpsAgent: { ca: readFileSync(access.caFile) } } : {},
  })
  await use(client).finally(() => client.destroy())
}
