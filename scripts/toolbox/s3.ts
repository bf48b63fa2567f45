/** An S3 server of one's own on loopback, over TLS with a CA of its own: versitygw where it is there, else SeaweedFS. */
import { randomBytes } from 'node:crypto'
import { existsSync, readFileSync } from 'node:fs'
import { chmod, mkdir } from 'node:fs/promises'
import { Agent as HttpAgent, request as httpRequest } from 'node:http'
import { Agent as HttpsAgent, request as httpsRequest } from 'node:https'
import { join } from 'node:path'
import { CreateBucketCommand, DeleteBucketCommand, DeleteObjectCommand, ListObjectsV2Command, S3Client } from '@aws-sdk/client-s3'
import type { Command } from '../../src/process/command.ts'
import { type Certificate, makeCertificate } from './certificate.ts'
import { findProgram, lookUp } from './find.ts'
import { freePort } from './ports.ts'
import { type GatewayOptions, seaweedCommand } from './seaweedfs.ts'
import { type Server, serverFolder, startServer } from './server.ts'

const HEALTH = '/healthz'

export interface S3Options {
  /** `weed` is SeaweedFS. By default versitygw where it is there. */
  program?: 'versitygw' | 'weed'
  /** Keeps objects and certificates there and leaves them at stop; without it a temporary folder is used and removed. */
  dir?: string
  /** True by default. */
  tls?: boolean
  port?: number
  /** Given again at a second start on the same folder; made up by default. */
  credentials?: { accessKeyId: string; secretAccessKey: string }
  /** The credentials may only read and list. Only with `program: 'weed'`. */
  isReadOnly?: boolean
}

export interface S3Server extends Server {
  dir: string
  port: number
  endpoint: string
  /** PEM of the authority that signed the certificate; undefined without TLS. */
  caFile: string | undefined
  accessKeyId: string
  secretAccessKey: string
  /** Creates the bucket; with objectLock it keeps versions and can hold retention. One that is there is fine. */
  createBucket(name: string, options?: { objectLock?: boolean }): Promise<void>
  /** Deletes a bucket without versioning, and up to 1,000 objects in it. */
  deleteBucket(name: string): Promise<void>
}

/** Starts the server; resolves once it answers. */
export async function startS3(options: S3Options = {}): Promise<S3Server> {
  const name = options.program ?? (lookUp('versitygw') ? 'versitygw' : 'weed')
  const program = findProgram(name)
  const { dir, remove } = await serverFolder(options.dir, 'holdfast-s3-')
  const tls = options.tls ?? true
  await layOut(dir)
  const certificate = tls ? await certificateIn(join(dir, 'tls')) : undefined
  const port = options.port ?? (await freePort())
  const keys = options.credentials ?? {
    accessKeyId: `test-${randomBytes(4).toString('hex')}`,
    secretAccessKey: randomBytes(20).toString('hex'),
  }
  const endpoint = `${tls ? 'https' : 'http'}://127.0.0.1:${port}`
  const gateway = { dir, port, certificate, isReadOnly: options.isReadOnly, ...keys }
  const server = await startServer({
    what: `the S3 server on ${endpoint}`,
    command: name === 'weed' ? await seaweedCommand(program, gateway) : versityCommand(program, gateway),
    logFile: join(dir, 's3.log'),
    answers: () => answers(`${endpoint}${HEALTH}`, certificate?.caFile),
    code: 'STORE_UNREACHABLE',
    cleanUp: remove,
  })
  const caFile = certificate?.caFile
  const access = { endpoint, caFile, ...keys }
  const createBucket: S3Server['createBucket'] = (bucket, lock) => makeBucket(access, bucket, lock?.objectLock ?? false)
  const deleteBucket = (bucket: string) =>
    withS3(access, async (client) => {
      const { Contents = [] } = await client.send(new ListObjectsV2Command({ Bucket: bucket }))
      for (const { Key } of Contents) await client.send(new DeleteObjectCommand({ Bucket: bucket, Key }))
      await client.send(new DeleteBucketCommand({ Bucket: bucket }))
    })
  return { dir, port, ...access, createBucket, deleteBucket, ...server }
}

async function layOut(dir: string): Promise<void> {
  // Programs that run as another user, pgBackRest first of all, read the CA below it.
  await chmod(dir, 0o755)
  for (const name of ['data', 'versions', 'tls']) await mkdir(join(dir, name), { recursive: true, mode: 0o755 })
}

/** The folder's certificate: made at the first start, so that clients of a second one still trust it. */
async function certificateIn(dir: string): Promise<Certificate> {
  const made = { caFile: join(dir, 'ca.pem'), certFile: join(dir, 'server.pem'), keyFile: join(dir, 'server.key') }
  return Object.values(made).every((file) => existsSync(file)) ? made : makeCertificate(dir)
}

function versityCommand(program: string, { dir, port, certificate, accessKeyId, secretAccessKey }: GatewayOptions): Command {
  return {
    program,
    args: [
      ...['--port', `127.0.0.1:${port}`, '--quiet', '--health', HEALTH, '--keep-alive'],
      ...(certificate ? ['--cert', certificate.certFile, '--key', certificate.keyFile] : []),
      ...['posix', '--versioning-dir', join(dir, 'versions'), join(dir, 'data')],
    ],
    env: { ROOT_ACCESS_KEY_ID: accessKeyId, ROOT_SECRET_ACCESS_KEY: secretAccessKey },
  }
}

function answers(url: string, caFile: string | undefined): Promise<boolean> {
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

type Access = Pick<S3Server, 'endpoint' | 'caFile' | 'accessKeyId' | 'secretAccessKey'>

const makeBucket = (access: Access, name: string, objectLock: boolean): Promise<void> =>
  withS3(access, async (client) => {
    try {
      await client.send(new CreateBucketCommand({ Bucket: name, ...(objectLock ? { ObjectLockEnabledForBucket: true } : {}) }))
    } catch (error) {
      if (!(error instanceof Error && ['BucketAlreadyOwnedByYou', 'BucketAlreadyExists'].includes(error.name))) throw error
    }
  })

async function withS3(access: Access, use: (client: S3Client) => Promise<void>): Promise<void> {
  const client = new S3Client({
    endpoint: access.endpoint,
    region: 'us-east-1',
    forcePathStyle: true,
    credentials: { accessKeyId: access.accessKeyId, secretAccessKey: access.secretAccessKey },
    requestHandler: access.caFile ? { httpsAgent: { ca: readFileSync(access.caFile) } } : {},
  })
  await use(client).finally(() => client.destroy())
}
